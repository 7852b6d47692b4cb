//! Rate cards, and what usage costs by them: pure.
//!
//! Flows in: the text of a card, and a month's usage by meter, region and day. Flows out: charges. Must never use a float, or
//! give other charges for the same input, in any later release either: sealed invoices are computed again. See docs/billing/rate-cards.md.

mod calendar;
mod card;
mod currency;
mod exact;
mod file;
mod meter;
mod money;
mod price;
mod rate;
mod section;
mod unit;

pub use calendar::{DateError, Day, Month};
pub use card::{Card, CardError};
pub use currency::{Currency, CurrencyError};
pub use exact::{AmountError, parse_amount, scaled};
pub use file::MAX_CARD_BYTES;
pub use meter::{Counted, Meter, MeterError};
pub use money::{Amount, split};
pub use rate::{Carried, Charge, Invoiced, InvoicedMonth, Item, MonthUsage, RateError, Terms};
pub use rust_decimal::Decimal;
pub use unit::Unit;
