package meridian.client;

/** The failure of one event. */
public final class PublishException extends MeridianException {
  private static final long serialVersionUID = 1;

  private final boolean mayBeStored;

  PublishException(MeridianException source, boolean mayBeStored) {
    this(source, mayBeStored, mayBeStored ? " (the event may have been stored)" : "");
  }

  PublishException(MeridianException source, boolean mayBeStored, String note) {
    super(source, note);
    this.mayBeStored = mayBeStored;
  }

  /** Returns true if the outcome is unknown, so that publishing the event again could create a duplicate. */
  public boolean mayBeStored() {
    return mayBeStored;
  }
}
