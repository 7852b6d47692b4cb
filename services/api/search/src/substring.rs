//! Finds a byte string in linear time (Knuth-Morris-Pratt), so that no search text or event content can make a search
//! slow.

/// A byte string to search for, ignoring the case of ASCII letters.
#[derive(Debug)]
pub(crate) struct SubstringFinder {
    lowercase_needle: Vec<u8>,
    /// At index `i`, the length of the longest proper prefix of `lowercase[..=i]` that is also its suffix.
    kmp_prefix_lengths: Vec<usize>,
}

impl SubstringFinder {
    pub fn new(text: &[u8]) -> Self {
        let mut substring = Self { lowercase_needle: text.to_ascii_lowercase(), kmp_prefix_lengths: vec![0] };
        let mut matched_len = 0;
        for &byte in text.iter().skip(1) {
            matched_len = substring.extend_match(matched_len, byte);
            substring.kmp_prefix_lengths.push(matched_len);
        }
        substring
    }

    pub fn is_found_in(&self, data: &[u8]) -> bool {
        let mut matched_len = 0;
        self.lowercase_needle.is_empty()
            || data.iter().any(|&byte| {
                matched_len = self.extend_match(matched_len, byte);
                matched_len == self.lowercase_needle.len()
            })
    }

    /// Returns the length of the partial match after `byte`.
    fn extend_match(&self, mut matched_len: usize, byte: u8) -> usize {
        let byte = byte.to_ascii_lowercase();
        while matched_len > 0 && self.lowercase_needle[matched_len] != byte {
            matched_len = self.kmp_prefix_lengths[matched_len - 1];
        }
        matched_len + usize::from(self.lowercase_needle[matched_len] == byte)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns all strings of up to `max_len` of the two letters.
    fn all_strings(max_len: usize, letters: [u8; 2]) -> Vec<Vec<u8>> {
        let mut strings = Vec::new();
        for len in 0..=max_len {
            for bits in 0..1_usize << len {
                strings.push((0..len).map(|index| letters[(bits >> index) & 1]).collect());
            }
        }
        strings
    }

    #[test]
    fn agrees_with_a_naive_search() {
        let haystacks = all_strings(8, *b"Ab");
        for text in all_strings(5, *b"aB") {
            let substring = SubstringFinder::new(&text);
            for data in &haystacks {
                let expected = text.is_empty()
                    || data.windows(text.len()).any(|window| window.eq_ignore_ascii_case(&text));
                assert_eq!(substring.is_found_in(data), expected, "{text:?} in {data:?}");
            }
        }
    }
}
