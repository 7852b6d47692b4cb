//! The compression codecs for the records of a batch.

use std::fmt;

/// The compression codec of a batch, stored in bits 0–2 of its attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Codec {
    /// No compression.
    #[default]
    None,
    /// Gzip (RFC 1952), as a single member.
    Gzip,
    /// Snappy blocks in the Java library's framing. Unframed Snappy is also accepted on input.
    Snappy,
    /// One LZ4 frame of independent blocks.
    Lz4,
    /// One Zstandard frame.
    Zstd,
}

impl Codec {
    /// All codecs.
    pub const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    /// Returns the codec's number in the batch attributes.
    pub const fn id(self) -> u8 {
        self as u8
    }

    /// Returns the codec with the given number, if there is one.
    pub const fn from_id(id: u8) -> Option<Self> {
        match id {
            0 => Some(Self::None),
            1 => Some(Self::Gzip),
            2 => Some(Self::Snappy),
            3 => Some(Self::Lz4),
            4 => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Returns the codec's name, as used by Kafka's `compression.type`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Snappy => "snappy",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}

impl fmt::Display for Codec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codec_ids_match_kafka() {
        assert_eq!(Codec::ALL.map(Codec::id), [0, 1, 2, 3, 4]);
        for codec in Codec::ALL {
            assert_eq!(Codec::from_id(codec.id()), Some(codec));
        }
        assert!((5..=7).all(|id| Codec::from_id(id).is_none()));
    }
}
