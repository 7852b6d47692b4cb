//! Clients that speak another protocol than this crate's, as Kafka's do. Who speaks it with them is another crate.
//!
//! Flows in: connections of another listener, what their clients show, and what these want of streams and of the services. Flows out: the same answers
//! as at the client listener, through the same door, and within the same budgets. Must never do for a client what its grants do not let it.

pub mod arrivals;
pub mod guest;
mod kafka_membership;
mod lane_index;
pub mod publish;
pub mod quotas;
pub mod read;
pub mod transact;

pub use arrivals::{Arrival, arrivals};
pub use guest::{Guest, Guests};
pub use quotas::Traffic;
pub use read::{GivenLane, LaneExtent, LanePart};
