# shellcheck shell=bash
# Runs `meridian dev` for shell scripts, one cluster at a time. Call stop_dev from an EXIT trap.
dev_pid=''

# start_dev BINARY DATA [FLAG…] waits until the cluster is ready, and exports MERIDIAN_CLUSTER. The log is DATA.log.
start_dev() {
    dev_log=$2.log
    # Empty the log first, or the loop can match a line of the previous run.
    : >"$dev_log"
    "$1" dev --data "$2" "${@:3}" >"$dev_log" 2>&1 &
    dev_pid=$!
    until grep -q '^cluster: ' "$dev_log"; do
        kill -0 "$dev_pid" 2>/dev/null || { dev_pid=''; cat "$dev_log" >&2; exit 1; }
        sleep 0.1
    done
    export MERIDIAN_CLUSTER=$2/cluster.json
}

# Prints the addresses that the cluster lists under a label, such as `Kafka in us`.
dev_addresses() {
    sed -n "s/^$1: //p" "$dev_log"
}

# Stops the cluster, if one was started. Fails if it has exited by itself.
stop_dev() {
    local pid=$dev_pid
    dev_pid=''
    [[ -n $pid ]] || return 0
    kill "$pid" || return 1
    wait "$pid" || true
}
