package meridian.client;

import meridian.v1.Origin;

/**
 * The log that one region writes for one partition of a stream. Offsets are contiguous within a lane.
 *
 * @param streamId ID of the stream, which changes if the stream is recreated
 * @param partition number of the partition
 * @param region ID of the region in which the events were published
 * @param incarnation starts at 1, and increases when that region is restored
 */
public record Lane(long streamId, int partition, int region, int incarnation) {
  static Lane of(meridian.v1.Lane lane) {
    return new Lane(lane.getStreamId(), lane.getPartition(), lane.getOrigin().getRegion(), lane.getOrigin().getIncarnation());
  }

  meridian.v1.Lane toProto() {
    return meridian.v1.Lane.newBuilder().setStreamId(streamId).setPartition(partition)
        .setOrigin(Origin.newBuilder().setRegion(region).setIncarnation(incarnation)).build();
  }

  /** Formats the lane as the CLI does. */
  @Override
  public String toString() {
    return streamId + ":" + partition + "@r" + region + "." + incarnation;
  }
}
