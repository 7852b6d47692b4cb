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
pub use card::{RateCard, RateCardError};
pub use currency::{Currency, CurrencyError};
pub use exact::{AmountError, parse_amount, scale_by_ratio};
pub use meter::{Meter, UnknownMeterError, UsageQuantity};
pub use money::{Amount, split_by_weights};
pub use parser::MAX_RATE_CARD_BYTES;
pub use rate::{
    BillingCarryOver, BillingTerms, Charge, ChargeItem, InvoicedMonthCharges, MonthUsage,
    PreviouslyInvoicedTotals, PricingError,
};
pub use rust_decimal::Decimal;
pub use unit::PricingUnit;
