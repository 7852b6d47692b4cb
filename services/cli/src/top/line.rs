//! A line of coloured text segments whose width excludes colour codes.

use meridian_terminal::colour::Tone;

/// A line made of text segments, each with its own tone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Line(Vec<(Tone, String)>);

impl Line {
    /// Creates a line with a single tone.
    pub fn of(tone: Tone, text: impl Into<String>) -> Self {
        Self(vec![(tone, text.into())])
    }

    /// Creates a line without colour.
    pub fn plain(text: impl Into<String>) -> Self {
        Self::of(Tone::Well, text)
    }

    /// Returns the number of visible characters.
    pub fn width(&self) -> usize {
        self.0.iter().map(|(_, text)| text.chars().count()).sum()
    }

    /// Appends `other` at `column`, or one space after the existing text if that is longer.
    pub fn at(mut self, column: usize, other: Self) -> Self {
        let (width, is_first) = (self.width(), self.0.is_empty());
        let space = column.saturating_sub(width).max(usize::from(!is_first));
        self.0.push((Tone::Well, " ".repeat(space)));
        self.0.extend(other.0);
        self
    }

    /// Renders the line with colours, truncated to `width` characters.
    pub fn painted(&self, width: usize) -> String {
        let (mut left, mut text) = (width, String::new());
        for (at, (tone, part)) in self.0.iter().enumerate() {
            // Drop trailing spaces.
            let part = if at + 1 == self.0.len() { part.trim_end() } else { part };
            let shown: String = part.chars().take(left).collect();
            left -= shown.chars().count();
            if !shown.is_empty() {
                text += &tone.paint(shown);
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_stand_in_their_columns_and_are_cut_at_the_edge() {
        let line = Line::plain("us").at(5, Line::of(Tone::Bad, "größer")).at(8, Line::plain("x "));
        assert_eq!((line.painted(80), line.width()), ("us   größer x".to_owned(), 14));
        assert_eq!(line.painted(9), "us   größ");
        assert_eq!(Line::default().at(3, Line::plain("a")).painted(80), "   a");
    }
}
