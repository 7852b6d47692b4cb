//! AES-256-GCM keys, and the wrapping of one key by another.
//!
//! ```text
//! wrapped secret   random nonce [12] ‖ ciphertext ‖ tag [16]
//! tenant key       master key ID [8] ‖ wrapped secret
//! ```

use std::path::Path;
use std::{fmt, fs, io};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use meridian_types::TenantId;

use crate::codec::{Encoding as _, encode_fields};
use crate::error::FormatError;

const KEY_BYTES: usize = 32;
const KEY_ID_BYTES: usize = 8;
pub(crate) const TAG_BYTES: usize = 16;

#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey([u8; KEY_BYTES]);
encode_fields!(SecretKey { 0 });

impl fmt::Debug for SecretKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SecretKey(..)")
    }
}

impl SecretKey {
    pub fn generate() -> Self {
        Self(rand::random())
    }

    fn id(&self) -> [u8; KEY_ID_BYTES] {
        let hash = blake3::derive_key("meridian tiering key id", &self.0);
        std::array::from_fn(|index| hash[index])
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &self.0).expect("the key has 256 bits"))
    }

    /// A key must never be used twice with one nonce.
    pub(crate) fn encrypt(&self, nonce: [u8; NONCE_LEN], context: &[u8], mut data: Vec<u8>) -> Bytes {
        self.cipher()
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(context), &mut data)
            .expect("the data is shorter than 64 GiB");
        data.into()
    }

    pub(crate) fn decrypt(
        &self,
        nonce: [u8; NONCE_LEN],
        context: &[u8],
        mut data: Vec<u8>,
    ) -> Result<Bytes, FormatError> {
        self.cipher()
            .open_in_place(Nonce::assume_unique_for_key(nonce), Aad::from(context), &mut data)
            .map_err(|_| FormatError::NotAuthentic)?;
        data.truncate(data.len() - TAG_BYTES);
        Ok(data.into())
    }

    pub(crate) fn wrap_secret(&self, context: &[u8], secret: Vec<u8>) -> Bytes {
        let nonce: [u8; NONCE_LEN] = rand::random();
        [&nonce[..], &self.encrypt(nonce, context, secret)].concat().into()
    }

    pub(crate) fn unwrap_secret(&self, context: &[u8], wrapped: &[u8]) -> Result<Bytes, FormatError> {
        let (nonce, data) = wrapped.split_first_chunk().ok_or(FormatError::Malformed)?;
        self.decrypt(*nonce, context, data.to_vec())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("cannot read tiering.key_file {path}: {cause}; copy the file from another node of the region")]
    Unreadable { path: String, cause: String },
    #[error("other users can access tiering.key_file {path} (mode {mode:03o}); run `chmod 600 {path}`")]
    Exposed { path: String, mode: u32 },
    #[error(
        "tiering.key_file is not UTF-8 or UTF-16 text: expected keys in Base64, as from `openssl rand -base64 32`"
    )]
    NotText,
    #[error(
        "line {0} of tiering.key_file is not a key: expected 32 bytes in Base64, as from `openssl rand -base64 32`"
    )]
    InvalidLine(usize),
    #[error(
        "tiering.key_file has no key; add the region's master key, or create one with `openssl rand -base64 32`"
    )]
    NoKeys,
    #[error(
        "tiering.key_file lacks master key {0:016x}, which protects tiered events; add that key to the file again"
    )]
    MissingMasterKey(u64),
    #[error("cannot decrypt the tiering key of tenant {0}: {1}; use another node, and replace this one")]
    InvalidTenantKey(TenantId, FormatError),
}

/// A region's master keys. The first wraps new tenant keys, and the others only unwrap existing ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MasterKeys(Vec<SecretKey>);

impl MasterKeys {
    /// Returns the text of a key file with one new key.
    pub fn generate_file_text() -> String {
        STANDARD.encode(SecretKey::generate().0) + "\n"
    }

    /// Reads a key file, unless other users can read it too. Blocks.
    pub fn load(path: &Path) -> Result<Self, KeyError> {
        let name = || path.display().to_string();
        let unreadable = |error: io::Error| KeyError::Unreadable { path: name(), cause: error.to_string() };
        let bytes = fs::read(path).map_err(unreadable)?;
        let keys =
            Self::parse(&meridian_files::decode_utf8_or_utf16(&bytes).map_err(|_| KeyError::NotText)?)?;
        let mode = fs::File::open(path).and_then(|file| meridian_files::mode_if_not_private(&file, path));
        mode.map_err(unreadable)?.map_or(Ok(keys), |mode| Err(KeyError::Exposed { path: name(), mode }))
    }

    /// Parses one Base64 key per line. Ignores blank lines, and comments that start with `#`.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        let mut keys = Vec::new();
        for (index, line) in text.replace("\r\n", "\n").split(['\n', '\r']).enumerate() {
            let line = line.split_once('#').map_or(line, |(key, _)| key).trim();
            if !line.is_empty() {
                let key = STANDARD.decode(line).ok().and_then(|key| key.try_into().ok());
                keys.push(SecretKey(key.ok_or(KeyError::InvalidLine(index + 1))?));
            }
        }
        if keys.is_empty() { Err(KeyError::NoKeys) } else { Ok(Self(keys)) }
    }

    /// Identifies the first key, without revealing it.
    pub fn current_id(&self) -> u64 {
        u64::from_be_bytes(self.0[0].id())
    }

    /// Returns the IDs of all keys, in the file's order.
    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|key| u64::from_be_bytes(key.id()))
    }

    /// Whether the first key has wrapped this tenant key.
    pub fn is_current(&self, wrapped: &[u8]) -> bool {
        wrapped.starts_with(&self.0[0].id())
    }

    pub fn wrap_key(&self, tenant: TenantId, key: &SecretKey) -> Bytes {
        let master = &self.0[0];
        [&master.id()[..], &master.wrap_secret(&tenant.0.to_le_bytes(), key.encode())].concat().into()
    }

    pub fn unwrap_key(&self, tenant: TenantId, wrapped: &[u8]) -> Result<SecretKey, KeyError> {
        let invalid = |cause| KeyError::InvalidTenantKey(tenant, cause);
        let (id, wrapped) = wrapped.split_first_chunk().ok_or(invalid(FormatError::Malformed))?;
        let master = self.0.iter().find(|key| key.id() == *id);
        let master = master.ok_or(KeyError::MissingMasterKey(u64::from_be_bytes(*id)))?;
        master.unwrap_secret(&tenant.0.to_le_bytes(), wrapped).and_then(SecretKey::decode).map_err(invalid)
    }
}
