package meridian.client;

/**
 * A stream and its settings.
 *
 * @param id a unique ID, which changes if the stream is deleted and recreated
 * @param name the stream's name within its tenant
 * @param settings the current settings
 */
public record StreamInfo(long id, String name, StreamSettings settings) {
  static StreamInfo of(meridian.v1.Stream stream) {
    return new StreamInfo(stream.getId(), stream.getName().getStream(), new StreamSettings(stream.getSettings().toBuilder()));
  }
}
