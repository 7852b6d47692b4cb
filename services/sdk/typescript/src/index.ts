/**
 * The Node.js client of the Meridian event bus. Start with {@link connect}.
 *
 * @module @meridian/client
 */

export type { Admin, QueueOptions, QueueSettings, RedriveOptions, ResetOptions, StreamSettings } from './admin.js';
export { type Client, type ClientOptions, connect } from './client.js';
export type { CredentialSettings, Settings } from './config/settings.js';
export type { TokenSource } from './config/tokens.js';
export type { Consumer, ConsumerOptions } from './consume/consumer.js';
export type { EventReader, ReceiveOptions } from './consume/event-reader.js';
export type { FilterFailure, FilterOptions } from './consume/filter.js';
export { type Gap, GapError, type GapOptions, type GapPolicy } from './consume/gap.js';
export type { GroupConsumer, GroupEvent, GroupOptions, RebalanceHook } from './consume/group.js';
export type { ReadOptions, Start } from './consume/subscription.js';
export { type ErrorFields, type Logger, MeridianError, PublishError, type Reason } from './errors.js';
export { type Bytes, type ConsumedEvent, type Header, header, type Lane, type NewEvent } from './event.js';
export type { Compression } from './format/batch.js';
export { partitionForKey } from './format/hash.js';
export type { Group, GroupLag } from './gen/meridian/v1/groups_pb.js';
export type { Stream } from './gen/meridian/v1/streams_pb.js';
export type { RequestOf, ResponseOf } from './net/call.js';
export type { CallOptions, TimeoutOptions } from './net/deadline.js';
export type { Ack } from './publish/delivery.js';
export type { Publisher, PublisherOptions, PublishOptions } from './publish/publisher.js';
export { type Job, RejectJob, RetryJob } from './queue/job.js';
export type { Handler, WorkerOptions } from './queue/worker.js';
export type { CloseOptions } from './tasks.js';
export { type RemoteSpan, spanOf, withTrace } from './tracing.js';
export { DecodeError, type SchemaOptions, type SerializerOptions } from './typed/registry.js';
export {
  avroSchema,
  type AvroType,
  jsonSchema,
  protobufSchema,
  type Schema,
  type SchemaSource,
} from './typed/schema.js';
