//! Encrypts the users' content in the group state of a restricted stream: error texts, key hashes, filters and commit
//! metadata.
//!
//! Group state is mirrored to all of the tenant's regions, but a content key is a row in the stream's own shards. The
//! row's key is 8 ‖ stream ID ‖ key ID, and its value is the key ID (8 bytes) ‖ the secret (32 bytes). A ciphertext is the
//! key ID followed by the output of AES-256-GCM-SIV (RFC 8452), for which a repeated nonce reveals only
//! whether two plaintexts are equal.

use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use meridian_storage::StateRow;
use meridian_types::StreamId;
use meridian_wire::{Message as _, v1};

pub const CONTENT_KEY_ROW_PREFIX: [u8; 1] = [8];
const KEY_ID_BYTES: usize = 8;
/// Starts the ID of an excluded region's key, whose row therefore follows those of the stream's other keys.
const DECRYPT_ONLY_ID_PREFIX: [u8; 4] = [0xFF; 4];
const TAG_BYTES: usize = 16;
/// A note's ciphertext ends with this much of its SHA-256 hash. That distinguishes it, without the key, from a client's
/// unencrypted metadata that starts with the marker.
const CHECKSUM_BYTES: usize = 6;
/// Precedes the Base64 ciphertext in a note.
const ENCRYPTED_NOTE_MARKER: &str = "\u{2}enc1\u{2}";
/// Equal notes have equal ciphertexts, so that a repeated commit writes nothing.
const NOTE_NONCE: u64 = 0;

/// Returns the start of the row keys of a stream's content keys. Streams that share shards can part, so they share no key.
pub fn content_key_prefix(stream: StreamId) -> Vec<u8> {
    [&CONTENT_KEY_ROW_PREFIX[..], &stream.0.to_be_bytes()[..]].concat()
}

/// Returns `None` unless `row_key` is a [`ContentKeyId::row_key`].
pub fn stream_of_key_row(row_key: &[u8]) -> Option<StreamId> {
    let (stream, id) = row_key.strip_prefix(&CONTENT_KEY_ROW_PREFIX[..])?.split_first_chunk::<8>()?;
    (id.len() == KEY_ID_BYTES).then(|| StreamId(u64::from_be_bytes(*stream)))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContentKeyId([u8; KEY_ID_BYTES]);

impl ContentKeyId {
    /// Returns `None` for an empty ciphertext.
    pub fn of_ciphertext(ciphertext: &[u8]) -> Option<Self> {
        ciphertext.first_chunk::<KEY_ID_BYTES>().copied().map(Self)
    }

    /// The row key from before stream moves, when a stream shared its keys with its dead-letter streams.
    pub fn legacy_row_key(self) -> Vec<u8> {
        [&CONTENT_KEY_ROW_PREFIX[..], &self.0[..]].concat()
    }

    pub fn row_key(self, stream: StreamId) -> Vec<u8> {
        [&content_key_prefix(stream)[..], &self.0[..]].concat()
    }
}

#[derive(Clone)]
pub struct ContentKey {
    id: ContentKeyId,
    secret: [u8; 32],
}

impl fmt::Debug for ContentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ContentKey").field("id", &self.id).finish_non_exhaustive()
    }
}

impl ContentKey {
    /// Both arguments must be random.
    pub fn new(id: [u8; KEY_ID_BYTES], secret: [u8; 32]) -> Self {
        Self { id: ContentKeyId(id), secret }
    }

    /// Creates the key with which an excluded region encrypts its old content. Both arguments must be random.
    pub fn for_excluded_region(mut id: [u8; KEY_ID_BYTES], secret: [u8; 32]) -> Self {
        id[..DECRYPT_ONLY_ID_PREFIX.len()].copy_from_slice(&DECRYPT_ONLY_ID_PREFIX);
        Self::new(id, secret)
    }

    /// Whether an excluded region may know the key, so that the stream's regions must not encrypt with it.
    pub fn is_decrypt_only(&self) -> bool {
        self.id.0.starts_with(&DECRYPT_ONLY_ID_PREFIX)
    }

    pub fn from_row_value(value: &[u8]) -> Option<Self> {
        let (id, secret) = value.split_first_chunk::<KEY_ID_BYTES>()?;
        Some(Self::new(*id, secret.try_into().ok()?))
    }

    /// Returns `None` unless the row has a [`ContentKeyId::legacy_row_key`].
    pub fn from_legacy_row(row: &StateRow) -> Option<Self> {
        Self::from_row_value(&row.value).filter(|key| row.key[..] == key.id.legacy_row_key()[..])
    }

    pub fn to_row(&self, stream: StreamId) -> StateRow {
        StateRow {
            key: self.id.row_key(stream).into(),
            value: [&self.id.0[..], &self.secret[..]].concat().into(),
        }
    }

    fn cipher(&self, nonce: u64) -> (LessSafeKey, Nonce) {
        let key = UnboundKey::new(&AES_256_GCM_SIV, &self.secret).expect("the secret has 256 bits");
        let mut nonce_bytes = [0_u8; NONCE_LEN];
        nonce_bytes[..8].copy_from_slice(&nonce.to_le_bytes());
        (LessSafeKey::new(key), Nonce::assume_unique_for_key(nonce_bytes))
    }

    fn encrypt(&self, nonce: u64, mut buffer: Vec<u8>) -> Vec<u8> {
        let (cipher, nonce) = self.cipher(nonce);
        cipher
            .seal_in_place_append_tag(nonce, Aad::empty(), &mut buffer)
            .expect("a row is within the cipher's size limit");
        [&self.id.0[..], &buffer[..]].concat()
    }

    fn decrypt(&self, nonce: u64, ciphertext: &[u8]) -> Option<Vec<u8>> {
        let (cipher, nonce) = self.cipher(nonce);
        let mut buffer = ciphertext.get(KEY_ID_BYTES..)?.to_vec();
        let plaintext = cipher.open_in_place(nonce, Aad::empty(), &mut buffer).ok()?;
        Some(plaintext.to_vec())
    }

    /// Moves the key hashes and error texts of a page of jobs into `encrypted_content`.
    pub fn encrypt_jobs(&self, page: &mut v1::StoredJobs) {
        if !has_readable_content(page) {
            return;
        }
        let jobs = page.jobs.iter_mut().map(|job| v1::StoredJob {
            key: job.key.take(),
            reason: std::mem::take(&mut job.reason),
            ..v1::StoredJob::default()
        });
        let schedule = page.schedule.as_mut().map(|schedule| v1::StoredSchedulePage {
            keys: std::mem::take(&mut schedule.keys),
            ..v1::StoredSchedulePage::default()
        });
        let content = v1::StoredJobs { jobs: jobs.collect(), schedule, ..v1::StoredJobs::default() };
        page.encrypted_content = self.encrypt(page.written_ms, content.encode_to_vec()).into();
    }

    /// Reverses [`ContentKey::encrypt_jobs`]. Leaves the page unchanged if another key encrypted it.
    pub fn decrypt_jobs(&self, page: &mut v1::StoredJobs) {
        let Some(plaintext) = self.decrypt(page.written_ms, &page.encrypted_content) else { return };
        let Ok(content) = v1::StoredJobs::decode(&plaintext[..]) else { return };
        for (job, content) in page.jobs.iter_mut().zip(content.jobs) {
            (job.key, job.reason) = (content.key, content.reason);
        }
        if let Some((schedule, content)) = page.schedule.as_mut().zip(content.schedule) {
            schedule.keys = content.keys;
        }
        page.encrypted_content.clear();
    }

    /// Encrypts the [`client_metadata`] of a note.
    pub fn encrypt_note(&self, note: &mut String) {
        let metadata = note.split_off(note.len() - client_metadata(note).len());
        let ciphertext = self.encrypt(NOTE_NONCE, metadata.into_bytes());
        let hash = digest(&SHA256, &ciphertext);
        note.push_str(ENCRYPTED_NOTE_MARKER);
        note.push_str(&URL_SAFE_NO_PAD.encode([&ciphertext[..], &hash.as_ref()[..CHECKSUM_BYTES]].concat()));
    }
}

/// Whether a page of jobs or of the schedule has unencrypted key hashes or error texts.
pub fn has_readable_content(page: &v1::StoredJobs) -> bool {
    page.jobs.iter().any(|job| job.key.is_some() || !job.reason.is_empty())
        || page.schedule.as_ref().is_some_and(|schedule| !schedule.keys.is_empty())
}

/// Returns a note without the leader epoch and the negative offset that the Kafka listener puts before the metadata.
pub fn client_metadata(mut note: &str) -> &str {
    for delimiter in ['\u{1}', '\0'] {
        if let Some((number, rest)) = note.strip_prefix(delimiter).and_then(|rest| rest.split_once(delimiter))
            && number.parse::<i64>().is_ok()
        {
            note = rest;
        }
    }
    note
}

fn note_ciphertext(note: &str) -> Option<Vec<u8>> {
    let bytes = URL_SAFE_NO_PAD.decode(client_metadata(note).strip_prefix(ENCRYPTED_NOTE_MARKER)?).ok()?;
    let (ciphertext, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
    digest(&SHA256, ciphertext).as_ref().starts_with(checksum).then(|| ciphertext.to_vec())
}

/// Returns `None` if the note is not encrypted.
pub fn key_id_of_note(note: &str) -> Option<ContentKeyId> {
    ContentKeyId::of_ciphertext(&note_ciphertext(note)?)
}

/// Reverses [`ContentKey::encrypt_note`]. Without the right key, the client's metadata becomes empty.
pub fn decrypt_note(note: &mut String, key: Option<&ContentKey>) {
    let Some(ciphertext) = note_ciphertext(note) else { return };
    let metadata = key.and_then(|key| key.decrypt(NOTE_NONCE, &ciphertext)).unwrap_or_default();
    note.truncate(note.len() - client_metadata(note).len());
    note.push_str(&String::from_utf8_lossy(&metadata));
}

/// Returns the size of a note before encryption, which is what limits apply to.
pub fn plaintext_note_bytes(note: &str) -> usize {
    let metadata = client_metadata(note);
    let Some(encoded) = metadata.strip_prefix(ENCRYPTED_NOTE_MARKER) else { return note.len() };
    note.len() - metadata.len()
        + (encoded.len() * 3 / 4).saturating_sub(KEY_ID_BYTES + TAG_BYTES + CHECKSUM_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> ContentKey {
        ContentKey::new([1; 8], [2; 32])
    }

    #[test]
    fn encoding_is_stable() {
        let row = key().to_row(StreamId(5));
        assert_eq!(row.key[..], [8, 0, 0, 0, 0, 0, 0, 0, 5, 1, 1, 1, 1, 1, 1, 1, 1]);
        assert_eq!(row.value.to_vec(), [vec![1_u8; 8], vec![2; 32]].concat());
        let key = ContentKey::from_row_value(&row.value).unwrap();
        let legacy = StateRow { key: vec![8_u8, 1, 1, 1, 1, 1, 1, 1, 1].into(), value: row.value.clone() };
        assert!(
            ContentKey::from_legacy_row(&legacy).is_some() && ContentKey::from_legacy_row(&row).is_none()
        );

        let mut note = "secret".to_owned();
        key.encrypt_note(&mut note);
        assert_eq!(note, "\u{2}enc1\u{2}AQEBAQEBAQEOCXRkKE_xRR3VEXd84HnR6RuVZsBbVUypxH-t");

        let job = v1::StoredJob { key: Some(7), reason: "secret".into(), ..Default::default() };
        let original = v1::StoredJobs { jobs: vec![job], written_ms: 5, ..Default::default() };
        let mut page = original.clone();
        key.encrypt_jobs(&mut page);
        assert_eq!(page.jobs, [v1::StoredJob::default()]);
        assert_eq!(
            URL_SAFE_NO_PAD.encode(&page.encrypted_content),
            "AQEBAQEBAQFItQPSpTX6-CFF6ppH8iazq77O48Tc8XBf6-KI"
        );
        key.decrypt_jobs(&mut page);
        assert_eq!(page, original);
    }

    #[test]
    fn key_of_an_excluded_region_is_decrypt_only_and_sorts_last() {
        let row = ContentKey::for_excluded_region([0; 8], [2; 32]).to_row(StreamId(5));
        assert!(
            ContentKey::from_row_value(&row.value).unwrap().is_decrypt_only() && !key().is_decrypt_only()
        );
        assert!(row.key > key().to_row(StreamId(5)).key);
    }

    #[test]
    fn unencrypted_note_may_start_with_the_marker() {
        let original = format!("{ENCRYPTED_NOTE_MARKER}{}", "AQEB".repeat(12));
        let mut note = original.clone();
        decrypt_note(&mut note, Some(&key()));
        assert_eq!((key_id_of_note(&original), note), (None, original));
    }

    #[test]
    fn notes_round_trip_and_keep_kafka_numbers_without_the_key() {
        for prefix in ["", "\u{1}7\u{1}", "\u{1}7\u{1}\0-1\0"] {
            for metadata in ["secret", "secret!", "secreté", "\u{1}secret\u{1}", "\u{2}enc1\u{2}secret"] {
                let original = format!("{prefix}{metadata}");
                let mut note = original.clone();
                key().encrypt_note(&mut note);
                assert!(!note.contains("secret"));
                assert_eq!(
                    (plaintext_note_bytes(&note), key_id_of_note(&note)),
                    (original.len(), Some(key().id))
                );
                let mut without_key = note.clone();
                decrypt_note(&mut without_key, None);
                decrypt_note(&mut note, Some(&key()));
                assert_eq!((note, without_key.as_str()), (original, prefix));
            }
        }
    }
}
