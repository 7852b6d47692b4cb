// The result of a verification, with the field names of `meridian verify --json`.

/** Whether a region could be queried. */
export type RegionStatus =
  | { status: 'answered' }
  /** No node of the region responds. */
  | { status: 'unreachable'; error: string }
  /** The region rejected the request, perhaps because it does not know the stream yet. */
  | { status: 'refused'; error: string };

export type RegionReport = RegionStatus & { region: string };

/** How a mirror compares with the others. The most severe status applies. */
export type MirrorStatus =
  | { status: 'ok' }
  /** The data matches, but ends before that of the longest mirror. */
  | { status: 'behind'; behindBy: bigint }
  /** The data differs from the reference mirror. */
  | { status: 'differs'; differsAt: bigint; from: string }
  /** The data on disk is corrupt. */
  | { status: 'damaged'; damagedAt: bigint | undefined; damage: string }
  | { status: 'unreachable' }
  | { status: 'refused'; error: string };

export type MirrorReport = MirrorStatus & {
  region: string;
  /** `undefined` if the region could not be queried. */
  start: bigint | undefined;
  end: bigint | undefined;
  /** The hex digest of the common range. */
  digest: string | undefined;
};

export interface LaneReport {
  partition: number;
  /** The name of the lane's origin region. */
  origin: string;
  incarnation: number;
  /** Whether all mirrors are identical. */
  agree: boolean;
  /** One report per region, in the order of `Report.regions`. */
  copies: readonly MirrorReport[];
}

export interface Report {
  agree: boolean;
  /** The number of events in the ranges that all responding regions store. */
  events: bigint;
  stream: string;
  regions: readonly RegionReport[];
  /** Lane reports, sorted by partition and origin. */
  lanes: readonly LaneReport[];
}

export function unavailableRegions({ regions }: Report): RegionReport[] {
  return regions.filter(({ status }) => status !== 'answered');
}

/** Whether the mirrors can still agree later, because none differs or is damaged. */
export function canConverge({ lanes }: Report): boolean {
  return lanes.every(({ copies }) =>
    copies.every(({ status }) => status !== 'differs' && status !== 'damaged'),
  );
}
