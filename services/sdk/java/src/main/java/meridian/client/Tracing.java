package meridian.client;

import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.Scope;
import io.opentelemetry.context.propagation.TextMapGetter;

/**
 * Propagates OpenTelemetry's context in the W3C headers {@code traceparent} and {@code tracestate}. If opentelemetry-api is on the class
 * path, publishers add the current span's headers to each event, and an {@link EventHandler} runs in the context of its event.
 */
public final class Tracing {
  private static final TextMapGetter<ConsumedEvent> HEADERS = new TextMapGetter<>() {
    @Override
    @SuppressWarnings("deprecation") // The application may have an older OpenTelemetry, which calls this.
    public Iterable<String> keys(ConsumedEvent event) {
      return event.headers().stream().map(Header::name).toList();
    }

    @Override
    public String get(ConsumedEvent event, String name) {
      return event.header(name).map(Header::text).orElse(null);
    }
  };

  private Tracing() {}

  /** Returns the context in which an event was published, for use as the parent or a link of a span. */
  public static Context contextOf(ConsumedEvent event) {
    return W3CTraceContextPropagator.getInstance().extract(Context.current(), event, HEADERS);
  }

  static Event inject(Event event) {
    Event[] result = {event};
    if (event.headers.stream().noneMatch(header -> header.name().equals("traceparent"))) {
      W3CTraceContextPropagator.getInstance().inject(Context.current(), result, (to, name, value) -> to[0] = to[0].withHeader(name, value));
    }
    return result[0];
  }

  static void handle(EventHandler handler, ConsumedEvent event) throws Exception {
    Scope scope = contextOf(event).makeCurrent();
    try {
      handler.handle(event);
    } finally {
      scope.close();
    }
  }

  /** The entry points for the client. They do not load the enclosing class unless OpenTelemetry is present. */
  static final class IfPresent {
    private static final boolean IS_PRESENT = isPresent();

    private IfPresent() {}

    static Event inject(Event event) {
      return IS_PRESENT ? Tracing.inject(event) : event;
    }

    static void handle(EventHandler handler, ConsumedEvent event) throws Exception {
      if (IS_PRESENT) {
        Tracing.handle(handler, event);
      } else {
        handler.handle(event);
      }
    }

    private static boolean isPresent() {
      try {
        Class.forName("io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator");
        return true;
      } catch (ClassNotFoundException e) {
        return false;
      }
    }
  }
}
