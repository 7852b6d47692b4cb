package meridian.client;

/** Processes one event of a consumer group or work queue. */
@FunctionalInterface
public interface EventHandler {
  /** Returns normally if the event is processed. After an exception, the event is delivered again. */
  void handle(ConsumedEvent event) throws Exception;
}
