// Detects home streams that cannot be written, because their home region is unavailable.

import type { ReactNode } from 'react';
import { useHasPermission } from '../api/permissions';
import { countDownNodes } from '../cluster/node-state';
import { useOverview } from '../cluster/use-overview';
import type { Stream } from '../gen/meridian/v1/streams_pb';
import { kindOf } from './home';

type Render = (homeRegion: string) => ReactNode;

/** Renders its children while a stream's home is unavailable. Requires permission to view the cluster. */
export function IfUnwritable({ stream, children }: { stream: Stream | undefined; children: Render }) {
  const home = stream?.settings?.home;
  // An ordered stream that was converted to a home stream has no voters.
  const hasOneWriter = kindOf(home) === 'home' || stream?.home?.voters.length === 0;
  return home !== undefined && hasOneWriter && <IfPermitted name={home.region} render={children} />;
}

function IfPermitted(props: { name: string; render: Render }) {
  return useHasPermission('view') && <IfRegionUnavailable {...props} />;
}

function IfRegionUnavailable({ name, render }: { name: string; render: Render }) {
  const region = useOverview().data?.now.regions.find((row) => row.name === name);
  if (region === undefined) return null;
  const hasLostMajority = countDownNodes(region.nodes) * 2 > region.nodes.length;
  return (region.unreachable !== '' || hasLostMajority) && render(name);
}
