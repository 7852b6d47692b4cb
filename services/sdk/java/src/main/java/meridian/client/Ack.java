package meridian.client;

import java.util.AbstractList;
import java.util.List;
import meridian.v1.Position;

/**
 * The acknowledgement of a stored event.
 *
 * @param lane the lane that stores the event
 * @param offset the event's offset in that lane
 * @param regions names of the regions that are known to have the event on disk
 * @param missingRegions number of required regions that did not confirm the event in time; replication continues
 */
public record Ack(Lane lane, long offset, List<String> regions, int missingRegions) {
  static Ack of(Position position, boolean isDuplicate) {
    return of(Lane.of(position.getLane()), position.getOffset(), position, isDuplicate);
  }

  /** Takes only the regions from {@code durability}. */
  static Ack of(Lane lane, long offset, Position durability, boolean isDuplicate) {
    List<String> regions = List.copyOf(durability.getRegionsList());
    return new Ack(lane, offset, isDuplicate ? new RegionsOfDuplicate(regions) : regions, durability.getMissingRegions());
  }

  /**
   * Returns true if an event with the same {@link Event#withIdempotencyKey idempotency key} was already stored, possibly by an attempt of
   * this publisher whose response was lost. The position is then that of the first event. {@link #equals} ignores this flag.
   */
  public boolean duplicate() {
    return regions instanceof RegionsOfDuplicate;
  }

  /** Carries the flag {@code duplicate}. A fifth component would break the record patterns and the JSON of released programs. */
  private static final class RegionsOfDuplicate extends AbstractList<String> {
    private final List<String> names;

    RegionsOfDuplicate(List<String> names) {
      this.names = names;
    }

    @Override
    public String get(int index) {
      return names.get(index);
    }

    @Override
    public int size() {
      return names.size();
    }
  }
}
