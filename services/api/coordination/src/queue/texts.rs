//! Interns the strings that jobs share: worker names and failure reasons. Each is stored once and reference-counted.

use std::collections::HashMap;
use std::sync::Arc;

/// Memory limit of the pool. Further strings are replaced by the empty string, since they are only informational.
const MOST_BYTES: usize = 16 << 20;
/// Memory that an entry uses in all indexes, in addition to the string's bytes.
const TEXT_BYTES: usize = 200;

/// Separates a worker's name from the id of its process.
const ID_SEPARATOR: char = '\u{1f}';

/// Identifies a worker. Processes that share a name differ by `id`, if they send one.
pub fn worker_key(name: &str, id: &str) -> Arc<str> {
    if id.is_empty() { name.into() } else { format!("{name}{ID_SEPARATOR}{id}").into() }
}

/// The name in a [`worker_key`].
pub fn worker_name(key: &str) -> &str {
    key.split_once(ID_SEPARATOR).map_or(key, |(name, _)| name)
}

/// The id of an interned string. The default id stands for the empty string.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Text(u32);

#[derive(Debug)]
struct Shared {
    text: Arc<str>,
    /// Number of references from jobs.
    events: u32,
}

/// A reference-counted string interner with a memory limit.
#[derive(Debug, Default)]
pub struct Texts {
    numbers: HashMap<Arc<str>, Text>,
    /// Entries indexed by id minus 1.
    all: Vec<Option<Shared>>,
    /// Ids that can be reused.
    vacant: Vec<Text>,
    bytes: usize,
}

impl Texts {
    /// Interns a string. The caller must then [acquire](StringPool::acquire) the returned id.
    pub fn note(&mut self, text: &str) -> Text {
        if let Some(known) = self.numbers.get(text) {
            return *known;
        }
        let bytes = self.bytes + text.len() + TEXT_BYTES;
        if text.is_empty() || bytes > MOST_BYTES {
            return Text::default();
        }
        self.bytes = bytes;
        let text: Arc<str> = text.into();
        let shared = Some(Shared { text: text.clone(), events: 0 });
        let number = match self.vacant.pop() {
            Some(number) => {
                self.all[number.0 as usize - 1] = shared;
                number
            }
            None => {
                self.all.push(shared);
                Text(self.all.len() as u32)
            }
        };
        self.numbers.insert(text, number);
        number
    }

    /// Returns the id of a string, if it is interned.
    pub fn find(&self, text: &str) -> Option<Text> {
        if text.is_empty() { Some(Text::default()) } else { self.numbers.get(text).copied() }
    }

    pub fn get(&self, text: Text) -> &str {
        let shared = (text.0 as usize).checked_sub(1).and_then(|at| self.all.get(at)?.as_ref());
        shared.map_or("", |shared| &*shared.text)
    }

    /// Increments a string's reference count.
    pub fn hold(&mut self, text: Text) {
        if let Some(shared) = self.shared(text) {
            shared.events += 1;
        }
    }

    /// Decrements a string's reference count, and frees the string at zero.
    pub fn release(&mut self, text: Text) {
        let Some(shared) = self.shared(text) else { return };
        shared.events -= 1;
        if shared.events > 0 {
            return;
        }
        let gone = shared.text.clone();
        self.all[text.0 as usize - 1] = None;
        self.vacant.push(text);
        self.bytes -= gone.len() + TEXT_BYTES;
        self.numbers.remove(&gone);
    }

    /// Returns the estimated memory use in bytes.
    pub fn memory(&self) -> usize {
        self.bytes
    }

    fn shared(&mut self, text: Text) -> Option<&mut Shared> {
        self.all.get_mut((text.0 as usize).checked_sub(1)?)?.as_mut()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_there_once_and_as_long_as_an_event_has_it() {
        let mut texts = Texts::default();
        let busy = texts.note("busy");
        texts.hold(busy);
        texts.hold(busy);
        let late = texts.note("late");
        texts.hold(late);
        assert_eq!((texts.note("busy"), texts.get(busy), texts.get(late)), (busy, "busy", "late"));
        texts.release(busy);
        assert_eq!(texts.get(busy), "busy");
        texts.release(busy);
        assert_eq!(texts.memory(), "late".len() + TEXT_BYTES);
        assert_eq!((texts.note("new"), texts.get(late)), (busy, "late"), "its number is used again");
        let none = texts.note("");
        texts.hold(none);
        texts.release(none);
        assert_eq!((none, texts.get(none)), (Text::default(), ""));
    }

    #[test]
    fn texts_have_an_end() {
        let mut texts = Texts::default();
        let long = "x".repeat(1 << 20);
        let noted = (0..20).map(|number| texts.note(&format!("{number}{long}")));
        assert_eq!(noted.filter(|text| *text != Text::default()).count(), 15);
        assert!(texts.memory() <= MOST_BYTES);
    }
}
