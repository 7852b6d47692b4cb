//! The font that a PDF embeds for text beyond Windows-1252: the Latin, Greek and Cyrillic letters of Arimo, which has Helvetica's widths.
//!
//! `font/Arimo-subset.ttf` is made from Arimo 1.33 with fontTools:
//!
//! ```text
//! pyftsubset Arimo-Regular.ttf --no-hinting --layout-features= --name-IDs='*' \
//!     --unicodes=20-7E,A0-24F,259,2BB-2BC,2C6,2DC,300-30C,370-52F,1E00-1EFF,2010-203A,20A0-20BF,2116,2122
//! ```

use std::collections::BTreeMap;

use pdf_writer::types::{CidFontType, FontFlags, SystemInfo, UnicodeCmap};
use pdf_writer::{Name, Pdf, Rect, Ref, Str};

static FONT_FILE_BYTES: &[u8] = include_bytes!("../../font/Arimo-subset.ttf");
const UNITS_PER_EM: f32 = 2048.0;
/// The embedded font's name. PDF requires a prefix of six capital letters for a font subset.
pub(super) const FONT_NAME: Name = Name(b"MERIDN+Arimo");

fn read_font_u16(byte_offset: usize) -> u16 {
    u16::from_be_bytes([FONT_FILE_BYTES[byte_offset], FONT_FILE_BYTES[byte_offset + 1]])
}

fn read_font_offset(byte_offset: usize) -> usize {
    (usize::from(read_font_u16(byte_offset)) << 16) | usize::from(read_font_u16(byte_offset + 2))
}

/// Returns the byte offset of a TrueType table in the font file.
fn font_table_byte_offset(tag: &[u8; 4]) -> usize {
    let mut table_record_offsets = (0..usize::from(read_font_u16(4))).map(|index| 12 + 16 * index);
    read_font_offset(
        table_record_offsets
            .find(|record| FONT_FILE_BYTES[*record..].starts_with(tag))
            .expect("the font has this table")
            + 8,
    )
}

/// The glyph of a character, from the first `cmap` subtable, which has format 4.
pub(super) fn glyph_id(character: char) -> Option<u16> {
    let code_point = u16::try_from(u32::from(character)).ok()?;
    let cmap = font_table_byte_offset(b"cmap");
    let subtable = cmap + read_font_offset(cmap + 8);
    let segment_array_bytes = usize::from(read_font_u16(subtable + 6));
    let end_code_offset = (subtable + 14..)
        .step_by(2)
        .take(segment_array_bytes / 2)
        .find(|end_code_offset| read_font_u16(*end_code_offset) >= code_point)?;
    let [start_code_offset, delta, range] =
        [1, 2, 3].map(|array| end_code_offset + 2 + array * segment_array_bytes);
    let index_in_segment = code_point.checked_sub(read_font_u16(start_code_offset))?;
    let glyph = match usize::from(read_font_u16(range)) {
        0 => code_point,
        offset => Some(read_font_u16(range + offset + 2 * usize::from(index_in_segment)))
            .filter(|glyph| *glyph != 0)?,
    };
    Some(glyph.wrapping_add(read_font_u16(delta))).filter(|glyph| *glyph != 0)
}

/// The advance of a glyph, in thousandths of the font size.
pub(super) fn glyph_width(glyph: u16) -> f32 {
    let last_metric_index = read_font_u16(font_table_byte_offset(b"hhea") + 34) - 1;
    f32::from(read_font_u16(font_table_byte_offset(b"hmtx") + 4 * usize::from(glyph.min(last_metric_index))))
        * 1000.0
        / UNITS_PER_EM
}

/// The glyphs that one document uses.
#[derive(Default)]
pub(super) struct EmbeddedFont(BTreeMap<u16, char>);

impl EmbeddedFont {
    /// Encodes text as two-byte glyph ids.
    pub(super) fn encode(&mut self, text: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        for character in text.chars() {
            let glyph = glyph_id(character).unwrap_or(0);
            self.0.insert(glyph, character);
            bytes.extend(glyph.to_be_bytes());
        }
        bytes
    }

    /// Writes the font to the PDF and returns its object id, or `None` if no text uses the font.
    pub(super) fn write(&self, pdf: &mut Pdf, next_ref: &mut Ref) -> Option<Ref> {
        if self.0.is_empty() {
            return None;
        }
        let [font, descendant, descriptor, file, to_unicode] = [(); 5].map(|()| next_ref.bump());
        let identity_system_info =
            SystemInfo { registry: Str(b"Adobe"), ordering: Str(b"Identity"), supplement: 0 };
        pdf.type0_font(font)
            .base_font(FONT_NAME)
            .encoding_predefined(Name(b"Identity-H"))
            .descendant_font(descendant)
            .to_unicode(to_unicode);
        let mut unicode_map = UnicodeCmap::<u16>::new(Name(b"Custom"), identity_system_info);
        {
            let mut cid_font = pdf.cid_font(descendant);
            cid_font
                .subtype(CidFontType::Type2)
                .base_font(FONT_NAME)
                .system_info(identity_system_info)
                .font_descriptor(descriptor)
                .cid_to_gid_map_predefined(Name(b"Identity"));
            let mut widths = cid_font.widths();
            for (&glyph, &character) in &self.0 {
                widths.consecutive(glyph, [glyph_width(glyph)]);
                unicode_map.pair(glyph, character);
            }
        }
        pdf.font_descriptor(descriptor)
            .name(FONT_NAME)
            .flags(FontFlags::SYMBOLIC)
            .bbox(Rect::new(-544.0, -390.0, 2797.0, 1043.0))
            .italic_angle(0.0)
            .ascent(905.0)
            .descent(-212.0)
            .cap_height(688.0)
            .stem_v(80.0)
            .font_file2(file);
        pdf.stream(file, FONT_FILE_BYTES).pair(Name(b"Length1"), FONT_FILE_BYTES.len() as i32);
        pdf.stream(to_unicode, &unicode_map.finish());
        Some(font)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glyphs_and_widths_are_read_from_the_font() {
        let widths =
            ['0', 'Ł', 'ź', 'Ω', 'Ж', 'ệ'].map(|character| glyph_width(glyph_id(character).unwrap()).round());
        assert_eq!(widths, [556.0, 556.0, 500.0, 748.0, 923.0, 556.0]);
        assert_eq!(['\u{1}', '東', '\u{ffff}', '😀'].map(glyph_id), [None; 4]);
    }
}
