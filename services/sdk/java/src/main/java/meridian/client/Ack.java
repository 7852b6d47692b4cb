package meridian.client;

import java.util.List;

/**
 * The acknowledgement of a stored event.
 *
 * @param lane the lane that stores the event
 * @param offset the event's offset in that lane
 * @param regions names of the regions that are known to have the event on disk
 * @param missingRegions number of required regions that did not confirm the event in time; replication continues
 */
public record Ack(Lane lane, long offset, List<String> regions, int missingRegions) {}
