//! The filter expression of a group or work queue.
//!
//! An expression can quote keys and values, so a restricted stream's groups store it encrypted, like commit metadata.
//! A filter that cannot be decrypted is never mistaken for an empty one.

use crate::content_key::{ContentKey, ContentKeyId, decrypt_note, key_id_of_note};

/// Reported in place of a filter that cannot be decrypted. It is not a valid expression, so no node accepts it.
pub const UNREADABLE_FILTER: &str = "<encrypted with an unavailable key>";

/// The default is no filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupFilter {
    /// `None` until `ciphertext` has been decrypted, and for an empty filter.
    plaintext: Option<String>,
    ciphertext: Option<String>,
}

impl GroupFilter {
    /// `key` is the content key of a restricted stream.
    pub fn new(text: &str, key: Option<&ContentKey>) -> Self {
        if text.is_empty() {
            return Self::default();
        }
        let ciphertext = key.map(|key| {
            let mut stored = text.to_owned();
            key.encrypt_note(&mut stored);
            stored
        });
        Self { plaintext: Some(text.to_owned()), ciphertext }
    }

    pub fn from_stored(stored: &str) -> Self {
        match key_id_of_note(stored) {
            Some(_) => Self { plaintext: None, ciphertext: Some(stored.to_owned()) },
            None => Self::new(stored, None),
        }
    }

    /// Returns the form that rows and other regions may contain.
    pub fn stored(&self) -> &str {
        self.ciphertext.as_deref().or(self.plaintext.as_deref()).unwrap_or_default()
    }

    /// Returns the expression, which is empty if there is no filter, or `None` if it has not been decrypted.
    pub fn text(&self) -> Option<&str> {
        self.plaintext.as_deref().or(self.ciphertext.is_none().then_some(""))
    }

    /// Returns the expression for a client.
    pub fn to_wire(&self) -> String {
        self.text().unwrap_or(UNREADABLE_FILTER).to_owned()
    }

    /// Returns the key that [`Self::text`] still needs.
    pub fn missing_key_id(&self) -> Option<ContentKeyId> {
        key_id_of_note(self.ciphertext.as_deref().filter(|_| self.plaintext.is_none())?)
    }

    /// Does nothing if another key encrypted the filter.
    pub fn decrypt(&mut self, key: &ContentKey) {
        let Some(mut text) = self.ciphertext.clone() else { return };
        decrypt_note(&mut text, Some(key));
        if !text.is_empty() {
            self.plaintext = Some(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILTER: &str = r#"key == "alice""#;

    #[test]
    fn unencrypted_filter_is_stored_as_it_is() {
        for text in ["", FILTER] {
            let filter = GroupFilter::new(text, None);
            assert_eq!((filter.stored(), filter.text(), filter.missing_key_id()), (text, Some(text), None));
            assert_eq!(GroupFilter::from_stored(text), filter);
        }
    }

    #[test]
    fn encrypted_filter_is_unreadable_until_its_own_key_decrypts_it() {
        let key = ContentKey::new([1; 8], [2; 32]);
        assert_eq!(GroupFilter::new("", Some(&key)), GroupFilter::default());
        let filter = GroupFilter::new(FILTER, Some(&key));
        assert!(!filter.stored().contains("alice"));

        let mut loaded = GroupFilter::from_stored(filter.stored());
        loaded.decrypt(&ContentKey::new([3; 8], [4; 32]));
        assert_eq!((loaded.text(), loaded.to_wire().as_str()), (None, UNREADABLE_FILTER));
        assert_eq!(loaded.missing_key_id(), ContentKeyId::of_ciphertext(&[1; 8]));
        loaded.decrypt(&key);
        assert_eq!((loaded.text(), loaded.missing_key_id()), (Some(FILTER), None));
        assert_eq!(loaded, filter);
    }
}
