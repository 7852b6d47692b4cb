//! A line of text whose parts have colours, and which knows how wide it is without them.

use meridian_terminal::colour::Tone;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Line(Vec<(Tone, String)>);

impl Line {
    /// A line in one tone.
    pub fn of(tone: Tone, text: impl Into<String>) -> Self {
        Self(vec![(tone, text.into())])
    }

    /// A plain line.
    pub fn plain(text: impl Into<String>) -> Self {
        Self::of(Tone::Well, text)
    }

    /// How many characters it has.
    pub fn width(&self) -> usize {
        self.0.iter().map(|(_, text)| text.chars().count()).sum()
    }

    /// Adds what another one says, at a column, and at least a space apart.
    pub fn at(mut self, column: usize, other: Self) -> Self {
        let (width, is_first) = (self.width(), self.0.is_empty());
        let space = column.saturating_sub(width).max(usize::from(!is_first));
        self.0.push((Tone::Well, " ".repeat(space)));
        self.0.extend(other.0);
        self
    }

    /// It as it is printed, no wider than so many characters.
    pub fn painted(&self, width: usize) -> String {
        let (mut left, mut text) = (width, String::new());
        for (at, (tone, part)) in self.0.iter().enumerate() {
            // Spaces at the end are nobody's.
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
