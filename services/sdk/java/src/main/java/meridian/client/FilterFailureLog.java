package meridian.client;

import java.lang.System.Logger.Level;
import java.util.function.Consumer;

/** The default handler of a reader's filter failures. It counts them, and logs at most one warning a minute. */
final class FilterFailureLog implements Consumer<FilterFailure> {
  private static final long WARNING_INTERVAL_MS = 60_000;

  private final String stream;
  private long count;
  private long nextWarningMs = Long.MIN_VALUE;

  FilterFailureLog(String stream) {
    this.stream = stream;
  }

  @Override
  public void accept(FilterFailure failure) {
    count += failure.offsets().size();
    if (!failure.offsets().isEmpty() && Time.nowMs() >= nextWarningMs) {
      nextWarningMs = Time.nowMs() + WARNING_INTERVAL_MS;
      Errors.LOG.log(Level.WARNING, "cannot evaluate the filter on offset " + failure.offsets().getFirst() + " of lane " + failure.lane()
          + " of stream " + stream + ": " + failure.reason() + "; undelivered events so far: " + count + "; set onFilterFailure to see each one");
    }
  }
}
