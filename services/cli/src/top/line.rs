//! One line of coloured text in `meridian top`. Colour codes do not count towards the line's width.

use meridian_terminal::colour::Severity;

/// A line made of text segments, each with its own tone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StyledLine(Vec<(Severity, String)>);

impl StyledLine {
    /// Creates a line with a single tone.
    pub fn styled(tone: Severity, text: impl Into<String>) -> Self {
        Self(vec![(tone, text.into())])
    }

    /// Creates a line without colour.
    pub fn plain(text: impl Into<String>) -> Self {
        Self::styled(Severity::Normal, text)
    }

    /// Returns the number of visible characters.
    pub fn width(&self) -> usize {
        self.0.iter().map(|(_, text)| text.chars().count()).sum()
    }

    /// Appends `other` at `column`, or one space after the existing text if that is longer.
    pub fn append_at_column(mut self, column: usize, other: Self) -> Self {
        let (width, is_first) = (self.width(), self.0.is_empty());
        let padding_width = column.saturating_sub(width).max(usize::from(!is_first));
        self.0.push((Severity::Normal, " ".repeat(padding_width)));
        self.0.extend(other.0);
        self
    }

    /// Renders the line with colours, truncated to `width` characters.
    pub fn render(&self, width: usize) -> String {
        let (mut remaining_columns, mut text) = (width, String::new());
        for (index, (tone, part)) in self.0.iter().enumerate() {
            // Drop trailing spaces.
            let part = if index + 1 == self.0.len() { part.trim_end() } else { part };
            let visible_text: String = part.chars().take(remaining_columns).collect();
            remaining_columns -= visible_text.chars().count();
            if !visible_text.is_empty() {
                text += &tone.paint(visible_text);
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligns_segments_and_truncates_to_width() {
        let line = StyledLine::plain("us")
            .append_at_column(5, StyledLine::styled(Severity::Error, "größer"))
            .append_at_column(8, StyledLine::plain("x "));
        assert_eq!((line.render(80), line.width()), ("us   größer x".to_owned(), 14));
        assert_eq!(line.render(9), "us   größ");
        assert_eq!(StyledLine::default().append_at_column(3, StyledLine::plain("a")).render(80), "   a");
    }
}
