//! ISO 4217 currencies, and formatting and parsing of their amounts.

use std::fmt;
use std::str::FromStr;

use crate::exact::{AmountError, MAX_WHOLE_OR_FRACTION_DIGITS, UnroundedMoneySum, parse_amount};
use crate::money::Amount;

/// Currency codes by number of decimals. Never remove or move a code, because old invoices use them.
const CURRENCY_CODES_BY_DECIMALS: [(u32, &str); 4] = [
    (
        2,
        "USD EUR GBP AED AFN ALL AMD ANG AOA ARS AUD AWG AZN BAM BBD BDT BGN BMD BND BOB BOV BRL BSD BTN BWP BYN BZD CAD \
         CDF CHE CHF CHW CNY COP COU CRC CUP CVE CZK DKK DOP DZD EGP ERN ETB FJD FKP GEL GHS GIP GMD GTQ GYD HKD HNL HTG \
         HUF IDR ILS INR IRR JMD KES KGS KHR KPW KYD KZT LAK LBP LKR LRD LSL MAD MDL MGA MKD MMK MNT MOP MRU MUR MVR MWK \
         MXN MXV MYR MZN NAD NGN NIO NOK NPR NZD PAB PEN PGK PHP PKR PLN QAR RON RSD RUB SAR SBD SCR SDG SEK SGD SHP SLE \
         SOS SRD SSP STN SVC SYP SZL THB TJS TMT TOP TRY TTD TWD TZS UAH USN UYU UZS VED VES WST XAD XCD XCG YER ZAR ZMW \
         ZWG",
    ),
    (0, "JPY BIF CLP DJF GNF ISK KMF KRW PYG RWF UGX UYI VND VUV XAF XOF XPF"),
    (3, "BHD IQD JOD KWD LYD OMR TND"),
    (4, "CLF UYW"),
];

/// A currency, with its minor unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Currency {
    code: &'static str,
    decimal_places: u32,
}

/// An unknown currency code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid currency {0:?}: expected an ISO 4217 code, such as \"USD\", \"EUR\" or \"JPY\"")]
pub struct CurrencyError(String);

impl Currency {
    /// Returns the three-letter ISO 4217 code.
    pub fn code(self) -> &'static str {
        self.code
    }

    /// Returns the number of decimal places of an amount.
    pub fn decimal_places(self) -> u32 {
        self.decimal_places
    }

    /// Formats an amount with all its decimals, such as `-1200.50`.
    pub fn format(self, amount: Amount) -> String {
        let (magnitude, minor_units_per_major) = (amount.0.unsigned_abs(), 10u128.pow(self.decimal_places));
        let sign = if amount.0 < 0 { "-" } else { "" };
        match self.decimal_places as usize {
            0 => format!("{sign}{magnitude}"),
            width => format!(
                "{sign}{}.{:0width$}",
                magnitude / minor_units_per_major,
                magnitude % minor_units_per_major
            ),
        }
    }

    /// The inverse of [`Currency::format`]. An amount more precise than the minor unit is rejected, not rounded.
    pub fn parse_amount(self, text: &str) -> Result<Amount, AmountError> {
        let number = parse_amount(text)?.normalize();
        let Self { code: currency, decimal_places: decimals } = self;
        match decimals.checked_sub(number.scale()) {
            Some(missing_decimals) => Ok(Amount(number.mantissa() * 10i128.pow(missing_decimals))),
            None => {
                Err(AmountError::TooPrecise { text: text.to_owned(), currency, max_decimal_places: decimals })
            }
        }
    }

    /// Whether `amount` is small enough to be parsed back after formatting.
    pub fn is_representable(self, amount: Amount) -> bool {
        amount.0.unsigned_abs() < 10u128.pow(MAX_WHOLE_OR_FRACTION_DIGITS + self.decimal_places)
    }

    /// Rounds to the minor unit. `None` if the result is too large.
    pub(crate) fn round(self, exact_sum: UnroundedMoneySum) -> Option<Amount> {
        exact_sum.rounded(self.decimal_places).map(Amount).filter(|amount| self.is_representable(*amount))
    }
}

impl FromStr for Currency {
    type Err = CurrencyError;

    /// Parses a currency code, ignoring case because Stripe uses lower-case codes.
    fn from_str(text: &str) -> Result<Self, CurrencyError> {
        let mut currencies = CURRENCY_CODES_BY_DECIMALS.iter().flat_map(|&(decimal_places, codes)| {
            codes.split(' ').map(move |code| Self { code, decimal_places })
        });
        currencies
            .find(|currency| currency.code.eq_ignore_ascii_case(text))
            .ok_or_else(|| CurrencyError(text.to_owned()))
    }
}

impl fmt::Display for Currency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.code)
    }
}
