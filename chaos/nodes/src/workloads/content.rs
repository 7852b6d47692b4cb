//! The filter of the workloads, and the kinds of event that it matches, omits or cannot evaluate.

use meridian_sdk::Event;

/// Has no spaces, because it is also the argument of a command.
pub const FILTER: &str = r#"headers.type=="refund"&&value.amount>100"#;
/// The first filter of a group that changes to [`FILTER`]. Its result differs only for [`Content::Sale`], which it matches.
pub const EARLIER_FILTER: &str = r#"headers.type=="refund"&&value.amount>100||headers.type=="sale""#;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Content {
    /// Only the event's ID, for streams without a filter.
    #[default]
    Plain,
    LargeRefund,
    SmallRefund,
    Sale,
    NoType,
    NoAmount,
    TextAmount,
    NotJson,
}

/// The result that users are promised for [`FILTER`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Match,
    NoMatch,
    Failure,
}

impl Content {
    /// Half of these match.
    #[rustfmt::skip]
    pub const MIXED: &[Self] = &[
        Self::LargeRefund, Self::LargeRefund, Self::LargeRefund, Self::LargeRefund, Self::LargeRefund, Self::LargeRefund,
        Self::SmallRefund, Self::Sale, Self::NoType, Self::NoAmount, Self::TextAmount, Self::NotJson,
    ];

    pub fn verdict(self) -> Verdict {
        match self {
            Self::Plain | Self::LargeRefund => Verdict::Match,
            Self::SmallRefund | Self::Sale | Self::NoType | Self::NoAmount => Verdict::NoMatch,
            Self::TextAmount | Self::NotJson => Verdict::Failure,
        }
    }

    pub fn value(self, id: &str) -> String {
        let amount = match self {
            Self::Plain | Self::NotJson => return id.to_owned(),
            Self::NoAmount => return format!(r#"{{"id":"{id}"}}"#),
            Self::LargeRefund | Self::Sale | Self::NoType => "101",
            Self::SmallRefund => "100",
            Self::TextAmount => r#""high""#,
        };
        format!(r#"{{"id":"{id}","amount":{amount}}}"#)
    }

    pub fn event(self, id: &str) -> Event {
        let event = Event::new(self.value(id));
        match self {
            Self::Plain | Self::NoType => event,
            Self::Sale => event.with_header("type", "sale"),
            _ => event.with_header("type", "refund"),
        }
    }
}
