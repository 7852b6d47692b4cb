//! Calendar days and months in UTC, from 1970 to 9999. Later times are clamped to the last day.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use jiff::civil::{Date, date};
use meridian_types::Timestamp;

const DAY_MS: u64 = 86_400_000;
const FIRST_YEAR: u32 = 1970;
const UNIX_EPOCH_DATE: Date = date(FIRST_YEAR as i16, 1, 1);

/// A day in UTC, written `2026-03-31`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Day {
    month: Month,
    index_in_month: u8,
}

/// A month in UTC, written `2026-03`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Month(u32);

/// An error from parsing a day or month.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DateError {
    #[error("invalid month {0:?}: expected YYYY-MM from 1970 onwards, such as 2026-03")]
    InvalidMonth(String),
    #[error("invalid date {0:?}: expected YYYY-MM-DD from 1970 onwards, such as 2026-03-31")]
    InvalidDay(String),
    /// The day is out of range for its month.
    #[error("invalid day {day}: {month} has {} days", month.day_count())]
    NoSuchDay { month: Month, day: u32 },
}

impl Month {
    /// January 1970.
    pub const FIRST: Self = Self(0);
    /// December 9999.
    pub const LAST: Self = Self((9999 - FIRST_YEAR) * 12 + 11);

    /// Returns the month that contains `time`.
    pub fn of(time: Timestamp) -> Self {
        Day::of(time).month
    }

    pub fn start(self) -> Timestamp {
        Timestamp(self.days_since_epoch() * DAY_MS)
    }

    /// Returns the start of the next month.
    pub fn end(self) -> Timestamp {
        self.next().start()
    }

    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns the previous month, saturating at January 1970.
    #[must_use]
    pub fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Returns the number of days in the month.
    pub fn day_count(self) -> usize {
        (self.next().days_since_epoch() - self.days_since_epoch()) as usize
    }

    pub fn days(self) -> impl DoubleEndedIterator<Item = Day> + Clone {
        (0..self.day_count() as u8).map(move |index_in_month| Day { month: self, index_in_month })
    }

    pub fn first_day(self) -> Day {
        Day { month: self, index_in_month: 0 }
    }

    pub fn last_day(self) -> Day {
        Day { month: self, index_in_month: self.day_count() as u8 - 1 }
    }

    /// Returns the number of days from 1 January 1970 to the start of the month. Each month from `LAST` onwards is
    /// counted as 31 days, which suffices because a month after `LAST` serves only as an exclusive bound.
    fn days_since_epoch(self) -> u64 {
        let month = self.0.min(Self::LAST.0);
        let first_of_month = date((FIRST_YEAR + month / 12) as i16, (month % 12 + 1) as i8, 1);
        first_of_month.duration_since(UNIX_EPOCH_DATE).as_hours() as u64 / 24 + u64::from(self.0 - month) * 31
    }
}

impl Day {
    /// Returns the day that contains `time`.
    pub fn of(time: Timestamp) -> Self {
        let date = UNIX_EPOCH_DATE.saturating_add(Duration::from_millis(time.0));
        let month = Month((date.year() as u32 - FIRST_YEAR) * 12 + date.month() as u32 - 1);
        Self { month, index_in_month: date.day() as u8 - 1 }
    }

    pub fn start(self) -> Timestamp {
        Timestamp(self.month.start().0 + u64::from(self.index_in_month) * DAY_MS)
    }

    /// Returns the start of the next day.
    pub fn end(self) -> Timestamp {
        Timestamp(self.start().0 + DAY_MS)
    }

    #[must_use]
    pub fn next(self) -> Self {
        if self == self.month.last_day() {
            self.month.next().first_day()
        } else {
            Self { index_in_month: self.index_in_month + 1, ..self }
        }
    }

    /// Returns the previous day, saturating at 1970-01-01.
    #[must_use]
    pub fn previous(self) -> Self {
        Self::of(Timestamp(self.start().0.saturating_sub(1)))
    }

    pub fn month(self) -> Month {
        self.month
    }

    /// Returns the zero-based day of the month.
    pub fn index_in_month(self) -> usize {
        usize::from(self.index_in_month)
    }
}

/// Parses a number of exactly `digit_count` digits.
fn parse_digits(text: &str, digit_count: usize) -> Option<u32> {
    (text.len() == digit_count && text.bytes().all(|byte| byte.is_ascii_digit()))
        .then(|| text.parse().ok())?
}

impl FromStr for Month {
    type Err = DateError;

    fn from_str(text: &str) -> Result<Self, DateError> {
        let month = text.split_once('-').and_then(|(year, month)| {
            let (year, month) = (parse_digits(year, 4)?.checked_sub(FIRST_YEAR)?, parse_digits(month, 2)?);
            (1..=12).contains(&month).then(|| Self(year * 12 + month - 1))
        });
        month.ok_or_else(|| DateError::InvalidMonth(text.to_owned()))
    }
}

impl FromStr for Day {
    type Err = DateError;

    fn from_str(text: &str) -> Result<Self, DateError> {
        let month_and_day =
            text.rsplit_once('-').and_then(|(month, day)| Some((month.parse().ok()?, parse_digits(day, 2)?)));
        let (month, day): (Month, u32) =
            month_and_day.ok_or_else(|| DateError::InvalidDay(text.to_owned()))?;
        let valid_day = day.checked_sub(1).and_then(|index| month.days().nth(index as usize));
        valid_day.ok_or(DateError::NoSuchDay { month, day })
    }
}

impl fmt::Display for Month {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:02}", FIRST_YEAR + self.0 / 12, self.0 % 12 + 1)
    }
}

impl fmt::Display for Day {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:02}", self.month, self.index_in_month + 1)
    }
}

impl fmt::Debug for Month {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Debug for Day {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
