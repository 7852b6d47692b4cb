//! Names, encrypts and refers to objects.
//!
//! An object is a sequence of separately encrypted *parts*, so that a reader can fetch any of them alone. A part's nonce
//! is its position in the object, so a part that has moved fails authentication. Only the reference has the format version.

use std::ops::Range;

use aws_lc_rs::aead::NONCE_LEN;
use bytes::Bytes;
use meridian_types::StreamId;

use crate::codec::{Encoding, encode_fields};
use crate::error::{FormatError, SegmentError};
use crate::keys::SecretKey;

const FORMAT_VERSION: u8 = 1;
/// The directory of all streams' objects.
pub const STREAMS_PREFIX: &str = "streams";

/// Returns the directory of one stream's objects.
pub fn stream_prefix(stream: StreamId) -> String {
    format!("{STREAMS_PREFIX}/{:016x}", stream.0)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectName {
    pub stream: StreamId,
    /// The only version of the stream's manifest that may introduce the object.
    pub version: u64,
    /// A random number.
    pub id: u64,
}
encode_fields!(ObjectName { stream, version, id });

impl ObjectName {
    pub fn path(&self) -> String {
        format!("{}/{:016x}-{:016x}", stream_prefix(self.stream), self.version, self.id)
    }

    /// Returns `None` for a path that [`Self::path`] cannot produce.
    pub fn parse(path: &str) -> Option<Self> {
        let mut numbers = path.split(['/', '-']).skip(1).map(|number| u64::from_str_radix(number, 16).ok());
        let name =
            Self { stream: StreamId(numbers.next()??), version: numbers.next()??, id: numbers.next()?? };
        (name.path() == path).then_some(name)
    }
}

/// Everything that is needed to read an object, including its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectRef {
    pub name: ObjectName,
    /// The size in bytes.
    pub len: u64,
    key: SecretKey,
}

impl Encoding for ObjectRef {
    fn write(&self, output: &mut Vec<u8>) {
        FORMAT_VERSION.write(output);
        self.name.write(output);
        self.len.write(output);
        self.key.write(output);
    }

    fn read(input: &mut Bytes) -> Result<Self, FormatError> {
        match u8::read(input)? {
            FORMAT_VERSION => Ok(Self {
                name: Encoding::read(input)?,
                len: Encoding::read(input)?,
                key: Encoding::read(input)?,
            }),
            version => Err(FormatError::UnknownVersion(version)),
        }
    }
}

impl ObjectRef {
    /// A reference that can read nothing, for tests of code that plans changes to a manifest.
    pub fn with_unknown_key(name: ObjectName, len: u64) -> Self {
        Self { name, len, key: SecretKey::generate() }
    }

    /// Encrypts the reference, so that the catalog can store it.
    pub fn seal(&self, tenant_key: &SecretKey) -> Bytes {
        tenant_key.wrap_secret(&self.name.stream.0.to_le_bytes(), self.encode())
    }

    pub fn unseal(stream: StreamId, sealed: &[u8], tenant_key: &SecretKey) -> Result<Self, FormatError> {
        Self::decode(tenant_key.unwrap_secret(&stream.0.to_le_bytes(), sealed)?)
    }

    pub(crate) fn open_part<T: Encoding>(&self, position: u64, part: Vec<u8>) -> Result<T, SegmentError> {
        self.key
            .decrypt(nonce_at(position), &[], part)
            .and_then(T::decode)
            .map_err(|cause| self.corrupt(cause))
    }

    pub(crate) fn corrupt(&self, cause: FormatError) -> SegmentError {
        SegmentError::Corrupt { path: self.name.path(), cause }
    }
}

fn nonce_at(position: u64) -> [u8; NONCE_LEN] {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&position.to_le_bytes());
    nonce
}

/// Builds an object in memory, with a new key. It must not be cloned, because the copies would share nonces.
pub(crate) struct ObjectWriter {
    pub object: ObjectRef,
    pub parts: Vec<Bytes>,
}

impl ObjectWriter {
    pub fn new(stream: StreamId, version: u64) -> Self {
        let name = ObjectName { stream, version, id: rand::random() };
        Self { object: ObjectRef { name, len: 0, key: SecretKey::generate() }, parts: Vec::new() }
    }

    /// Encrypts and appends a part, and returns its bytes' positions.
    pub fn append(&mut self, plaintext: Vec<u8>) -> Range<u64> {
        let position = self.object.len;
        let part = self.object.key.encrypt(nonce_at(position), &[], plaintext);
        self.object.len += part.len() as u64;
        self.parts.push(part);
        position..self.object.len
    }
}
