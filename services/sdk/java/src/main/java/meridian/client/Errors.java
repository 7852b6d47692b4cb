package meridian.client;

import com.google.protobuf.InvalidProtocolBufferException;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.Status.Code;
import java.io.IOException;
import java.nio.channels.ClosedChannelException;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import javax.net.ssl.SSLException;
import meridian.v1.subset.ErrorInfo;
import meridian.v1.subset.RetryInfo;
import meridian.v1.subset.RpcStatus;

/** Converts gRPC errors, and creates the errors that the client detects itself. */
final class Errors {
  static final System.Logger LOG = System.getLogger("meridian.client");
  static final String ERROR_INFO = "google.rpc.ErrorInfo";
  static final Metadata.Key<byte[]> STATUS_DETAILS = Metadata.Key.of("grpc-status-details-bin", Metadata.BINARY_BYTE_MARSHALLER);
  private static final Metadata.Key<String> REQUEST_ID = Metadata.Key.of("x-request-id", Metadata.ASCII_STRING_MARSHALLER);
  /** gRPC's description of a plain HTTP response, except with the statuses that a proxy returns while a node is down. */
  private static final Pattern NOT_GRPC = Pattern.compile("HTTP status code (?!429|50[234])(\\d+)\\s+(?:invalid|missing) content-type");

  private Errors() {}

  static MeridianException of(meridian.v1.Error error) {
    return new MeridianException(Status.fromCodeValue(error.getCode()).getCode(), error.getReason(), error.getMessage(),
        error.getMetadataMap(), Duration.ofMillis(error.getRetryAfterMs()), null);
  }

  static MeridianException of(Status status, Metadata trailers, Endpoint endpoint) {
    ErrorInfo info = ErrorInfo.getDefaultInstance();
    Duration retryAfter = Duration.ZERO;
    byte[] encoded = trailers.get(STATUS_DETAILS);
    try {
      for (RpcStatus.Detail detail : RpcStatus.parseFrom(encoded == null ? new byte[0] : encoded).getDetailsList()) {
        if (detail.getTypeUrl().endsWith(ERROR_INFO)) {
          info = ErrorInfo.parseFrom(detail.getValue());
        } else if (detail.getTypeUrl().endsWith("google.rpc.RetryInfo")) {
          RetryInfo.Delay delay = RetryInfo.parseFrom(detail.getValue()).getRetryDelay();
          retryAfter = Duration.ofSeconds(delay.getSeconds(), delay.getNanos());
        }
      }
    } catch (InvalidProtocolBufferException e) {
      return protocol("the error details from " + endpoint + " are malformed");
    }
    if (!info.getDomain().equals("meridian")) {
      return transportError(status, endpoint);
    }
    Map<String, String> details = new HashMap<>(info.getMetadataMap());
    details.compute("request_id", (name, old) -> trailers.containsKey(REQUEST_ID) ? trailers.get(REQUEST_ID) : old);
    return new MeridianException(status.getCode(), info.getReason(), status.getDescription(), details, retryAfter, null);
  }

  private static MeridianException transportError(Status status, Endpoint endpoint) {
    String text = endpoint + ": " + (status.getDescription() == null ? status.getCode() : status.getDescription());
    boolean isTlsFailure = false;
    for (Throwable cause = status.getCause(); cause != null; cause = cause.getCause()) {
      isTlsFailure |= cause instanceof SSLException;
      // A plaintext port's reply is reported as a long hex dump.
      text += cause.getCause() == null ? ": " + String.valueOf(cause.getMessage()).replaceAll("[0-9a-f]{32,}", "...") : "";
    }
    if (isTlsFailure) {
      return new MeridianException(Code.UNAVAILABLE, MeridianException.UNTRUSTED, text
          + "; use http:// if the port has no TLS, and set caFile or MERIDIAN_TLS_CA if the cluster has a private CA");
    }
    if (!endpoint.isTls() && (text.contains("INADEQUATE_SECURITY") || text.contains("Hex dump for first 5 bytes: 1503"))) {
      return new MeridianException(Code.UNAVAILABLE, MeridianException.UNTRUSTED, endpoint + " requires TLS; use https:// in the endpoint");
    }
    Matcher http = NOT_GRPC.matcher(text);
    if (http.find()) {
      return protocol(endpoint + " sent a response with HTTP status " + http.group(1) + " that is not gRPC");
    }
    return switch (status.getCode()) {
      // gRPC reports a broken connection with any of these codes, depending on when it breaks.
      case OK, UNAVAILABLE, DEADLINE_EXCEEDED, UNKNOWN, INTERNAL, CANCELLED, RESOURCE_EXHAUSTED -> unreachable(text);
      case UNIMPLEMENTED -> new MeridianException(Code.UNIMPLEMENTED, MeridianException.FOREIGN, protocol(text).description);
      default -> protocol(text);
    };
  }

  /** Whether the peer accepted the connection, and then closed it or failed the call, as a proxy does when it reloads. */
  static boolean isInterruption(Status status) {
    Throwable cause = status.getCause();
    while (cause != null && cause.getCause() != null) {
      cause = cause.getCause();
    }
    if (cause instanceof IOException && !(cause instanceof ClosedChannelException)) {
      // A reset has no exception class of its own.
      return String.valueOf(cause.getMessage()).matches("(?is).*(connection reset|broken pipe).*");
    }
    return status.getCode() != Code.DEADLINE_EXCEEDED;
  }

  /** Returns true if no node of the region accepts the stream's events. */
  static boolean excludesRegion(MeridianException error) {
    return error.details().containsKey("closed") || error.details().containsKey("allowed_regions");
  }

  /** Returns true if a node's error is not retryable, but leaves it open whether the node stored the events. */
  static boolean isAmbiguous(MeridianException error) {
    return error.is("INTERNAL") || error.is("DAMAGED") || error.code == Code.UNKNOWN;
  }

  static MeridianException asRetryable(MeridianException error) {
    return new MeridianException(Code.UNAVAILABLE, error.reason(), error.description);
  }

  static MeridianException tooOld(String feature) {
    return new MeridianException(Code.FAILED_PRECONDITION, "VERSION_UNSUPPORTED", "the node is too old for " + feature
        + "; upgrade all nodes to 0.4.0 or later");
  }

  /** Replaces the error of a node that does not know an RPC. */
  static MeridianException explainUnimplemented(MeridianException error, String feature) {
    return error.code == Code.UNIMPLEMENTED && error.is(MeridianException.FOREIGN) ? tooOld(feature) : error;
  }

  static MeridianException unreachable(String description) {
    return new MeridianException(Code.UNAVAILABLE, MeridianException.UNREACHABLE, description);
  }

  /** The call can be retried with another API key or token. The node is not at fault. */
  static MeridianException retryableRejection(String description, Throwable cause) {
    return new MeridianException(Code.UNAVAILABLE, "UNAUTHENTICATED", description, Map.of(), Duration.ZERO, cause);
  }

  static MeridianException protocol(String description) {
    return new MeridianException(Code.INTERNAL, MeridianException.FOREIGN,
        description + "; check that the endpoint is the client listener of a Meridian node of version 0.3 or later");
  }

  static MeridianException settings(String description) {
    return new MeridianException(Code.INVALID_ARGUMENT, MeridianException.BAD_SETTINGS, description);
  }

  static MeridianException closed(String object) {
    return new MeridianException(Code.CANCELLED, MeridianException.CLOSED, "the " + object + " is closed; create a new one");
  }

  /** Restores the thread's interrupt flag, and returns the error to throw. */
  static MeridianException interrupted() {
    Thread.currentThread().interrupt();
    return new MeridianException(Code.CANCELLED, MeridianException.INTERRUPTED, "the thread was interrupted");
  }

  /** Wraps an unexpected failure of a background thread, so that waiting callers fail instead of hanging. */
  static MeridianException unexpected(Throwable cause) {
    return cause instanceof MeridianException known ? known
        : new MeridianException(Code.INTERNAL, "INTERNAL", "the client failed: " + cause, Map.of(), Duration.ZERO, cause);
  }
}
