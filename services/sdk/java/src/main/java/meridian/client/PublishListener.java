package meridian.client;

import java.util.List;

/** Receives the outcomes of a publisher's events. It must not block. */
interface PublishListener {
  /** The events are stored at consecutive offsets. */
  void onStored(List<Delivery<Ack>> deliveries, Ack first);

  void onFailed(List<Delivery<Ack>> deliveries, PublishException error);
}
