package meridian.client;

import java.util.List;

/**
 * Events that were not delivered because the filter could not be evaluated on them.
 *
 * @param lane the lane that stores the events
 * @param offsets their offsets, in ascending order
 * @param reason why the first event could not be evaluated
 */
public record FilterFailure(Lane lane, List<Long> offsets, String reason) {}
