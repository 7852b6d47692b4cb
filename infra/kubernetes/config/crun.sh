#!/bin/sh
# Control groups are the host's, so containers get none, and their CPU and memory limits have no effect.
exec "@TOOLS@/bin/crun" --cgroup-manager=disabled "$@"
