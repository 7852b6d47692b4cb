//! Defines the orders in which a subscription can deliver events.

/// The ordering guarantee of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryOrder {
    /// Each key's events from one region stay in order, even across lanes.
    ByKey,
    /// Like `ByKey`, but does not wait for open transactions, and merges this region's own lanes only if they may have
    /// partition barriers. For readers that merge the stored lanes themselves.
    MirroredByKey,
    /// Events are ordered only within each lane.
    ByLane,
}
