//! Parses rate cards and computes the charges for a month's usage. Does no I/O.
//!
//! Floating point is never used. The same input must give the same charges in every future release, because sealed
//! invoices are recomputed. See docs/billing/rate-cards.md.

mod calendar;
mod card;
mod currency;
mod exact;
mod meter;
mod money;
mod parser;
mod price;
mod rate;
mod section;
mod unit;

pub use calendar::{DateError, Day, Month};
pub use card::{Card, CardError};
pub use currency::{Currency, CurrencyError};
pub use exact::{AmountError, parse_amount, scaled};
pub use meter::{Counted, Meter, MeterError};
pub use money::{Amount, split};
pub use parser::MAX_CARD_BYTES;
pub use rate::{
    BillingTerms, CarryOver, Charge, ChargeItem, InvoicedMonth, InvoicedTotals, MonthUsage, RateError,
};
pub use rust_decimal::Decimal;
pub use unit::Unit;
