//! Detects non-JSON input formats from their first bytes, and suggests how to convert them.

/// Leading bytes of known formats, each with its conversion hint.
const FORMAT_SIGNATURES: &[(&[u8], &str)] = &[
    (
        b"BZh",
        "the input is compressed with bzip2; decompress it with bzip2 -dc FILE | meridian publish STREAM --file -",
    ),
    (
        b"\xfd7zXZ\0",
        "the input is compressed with xz; decompress it with xz -dc FILE | meridian publish STREAM --file -",
    ),
    (
        b"\x04\x22\x4d\x18",
        "the input is compressed with lz4; decompress it with lz4 -dc FILE | meridian publish STREAM --file -",
    ),
    (
        b"\x1f\x9d",
        "the input is compressed with compress (.Z); decompress it with gzip -dc FILE | meridian publish \
         STREAM --file -",
    ),
    (b"\xff\x06\0\0sNaPpY", "the input is compressed with snappy; decompress it first"),
    (b"7z\xbc\xaf\x27\x1c", "the input is a 7-Zip archive; extract it first"),
    (
        b"PK\x03\x04",
        "the input is a ZIP archive or an Excel workbook; extract it with unzip -p FILE, or save the sheet as CSV",
    ),
    (
        b"PAR1",
        "the input is a Parquet file; convert it to JSON first, for example with DuckDB: COPY (FROM \
         'FILE') TO 'rows.ndjson' (FORMAT json)",
    ),
    (b"Obj\x01", "the input is an Avro file; convert it to JSON first with avro-tools tojson FILE"),
    (b"ORC", "the input is an ORC file; convert it to JSON first"),
    (
        b"SQLite format 3\0",
        "the input is an SQLite database; export its rows as JSON first with sqlite3 -json FILE 'SELECT ...'",
    ),
    (b"%PDF", "the input is a PDF"),
    (b"```", "the input starts with a Markdown code fence; remove the ``` lines"),
    (b"//", "JSON does not allow comments; remove them"),
    (b"/*", "JSON does not allow comments; remove them"),
    (b"#", "JSON does not allow comments; remove them"),
    (
        b"---",
        "the input is YAML; convert it to JSON first with yq -o json FILE | meridian publish STREAM \
         --file - (with Debian's yq: yq . FILE)",
    ),
    (b"<", "the input is XML or HTML; convert it to JSON first"),
];

/// Byte offset and value of the magic bytes in a tar archive.
const TAR_SIGNATURE: (usize, &[u8]) = (257, b"ustar");

/// A heuristic that tests whether text is in a particular format.
type FormatDetector = fn(&[u8]) -> bool;

/// Returns a conversion hint for the detected format, or `None` if the format is unknown.
pub fn format_conversion_hint(text: &[u8]) -> Option<&'static str> {
    if text.get(TAR_SIGNATURE.0..).is_some_and(|text| text.starts_with(TAR_SIGNATURE.1)) {
        return Some(
            "the input is a tar archive; extract it with tar -xOf FILE | meridian publish STREAM --file -",
        );
    }
    let signature_hint =
        FORMAT_SIGNATURES.iter().find(|(signature, _)| text.starts_with(signature)).map(|(_, hint)| *hint);
    let detectors: [(FormatDetector, &str); 3] = [
        (
            is_yaml,
            "the input looks like YAML; convert it to JSON first with yq -o json FILE | meridian publish \
             STREAM --file - (with Debian's yq: yq . FILE)",
        ),
        (
            looks_like_log_file,
            "the input looks like a plain text log; convert each line to a JSON object with jq -cR \
             '{line: .}' FILE | meridian publish STREAM --file -",
        ),
        (
            is_csv,
            "the input looks like CSV; convert it to JSON first with mlr --icsv --ojsonl cat FILE \
             (--itsv for tab-separated input)",
        ),
    ];
    signature_hint.or_else(|| detectors.iter().find(|(is_match, _)| is_match(text)).map(|(_, hint)| *hint))
}

/// Returns whether the input may be plain text: its first line does not start like JSON and has no control characters.
pub fn may_be_text(text: &[u8]) -> bool {
    let first_line = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let is_text_byte = |byte: &u8| !byte.is_ascii_control() || b"\t\r".contains(byte);
    first_line.first().is_some_and(|first_byte| !b"{[\"'".contains(first_byte))
        && first_line.iter().all(is_text_byte)
}

/// Returns the first non-empty lines. The last line may be truncated, so it is dropped unless it is the only one.
fn leading_lines(text: &[u8]) -> Vec<String> {
    let mut lines: Vec<&[u8]> = text.split(|byte| *byte == b'\n').take(8).collect();
    if lines.len() > 1 {
        lines.pop();
    }
    let lines = lines.into_iter().map(|line| String::from_utf8_lossy(line).trim_end().to_owned());
    lines.filter(|line| !line.is_empty()).collect()
}

/// Returns whether the lines look like YAML: `name:` or `name: value` entries at any depth, possibly in a list.
fn is_yaml(text: &[u8]) -> bool {
    let lines = leading_lines(text);
    let is_yaml_entry = |line: &str| {
        let line = line.trim_start().trim_start_matches("- ");
        let Some((name, after_colon)) = line.split_once(':') else { return false };
        let is_yaml_key_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_-./".contains(&byte);
        // A line that starts with a log level, such as `INFO:`, is a log line, not YAML.
        !name.is_empty()
            && name.bytes().all(is_yaml_key_byte)
            && name.bytes().any(|byte| byte.is_ascii_alphabetic())
            && !LOG_LEVELS.contains(&name.to_ascii_uppercase().as_str())
            && (after_colon.is_empty() || after_colon.starts_with(' '))
    };
    let is_list_item = |line: &str| line.trim_start().starts_with("- ");
    let is_comment = |line: &str| line.trim_start().starts_with('#');
    lines.first().is_some_and(|line| is_yaml_entry(line) || (is_list_item(line) && lines.len() > 1))
        && lines.iter().all(|line| is_yaml_entry(line) || is_list_item(line) || is_comment(line))
}

const LOG_LEVELS: [&str; 9] =
    ["TRACE", "DEBUG", "INFO", "NOTICE", "WARN", "WARNING", "ERROR", "FATAL", "CRITICAL"];

/// Returns whether the first line of `text` looks like a log line: one that starts with a time, has a log level among
/// its first words, or has a bracketed time as in web server logs.
fn looks_like_log_file(text: &[u8]) -> bool {
    let lines = leading_lines(text);
    let Some(line) = lines.first() else { return false };
    let is_month = |word: &str| {
        "JanFebMarAprMayJunJulAugSepOctNovDec"
            .match_indices(word)
            .any(|(index, _)| index % 3 == 0 && word.len() == 3)
    };
    let is_timestamp = |word: &str| {
        let digit_count = word.bytes().filter(u8::is_ascii_digit).count();
        let separator_count = word.bytes().filter(|byte| b":-/.TZ+,".contains(byte)).count();
        digit_count >= 4 && separator_count >= 2 && digit_count + separator_count == word.len()
    };
    let strip_punctuation =
        |word: &str| word.trim_matches(['[', ']', ':', '<', '>', '(', ')', '|']).to_owned();
    let words: Vec<String> = line.split_whitespace().take(4).map(strip_punctuation).collect();
    // Require several words, because a line with only a timestamp is more likely CSV or a JSON value.
    words.len() > 1
        && !line.starts_with(['{', '"'])
        && (is_timestamp(&words[0])
            || is_month(&words[0])
            || words.iter().any(|word| LOG_LEVELS.contains(&word.as_str()))
            || line.split_once(" [").is_some_and(|(_, after_bracket)| {
                after_bracket.contains(':') && after_bracket.contains("] \"")
            }))
}

/// Returns whether the first line is a CSV header: names with a common separator and no JSON syntax.
fn is_csv(text: &[u8]) -> bool {
    let first_line = text.split(|byte| matches!(byte, b'\n' | b'\r')).next().unwrap_or_default();
    let first_line = String::from_utf8_lossy(first_line);
    let is_yaml_key_byte = |name: &str| {
        let name = name.trim().trim_matches('"');
        !name.is_empty() && !name.contains(['{', '}', '[', ']', '"'])
    };
    ['\t', ';', ',']
        .into_iter()
        .any(|separator| first_line.contains(separator) && first_line.split(separator).all(is_yaml_key_byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_formats_and_suggests_conversion() {
        for (text, expected) in [
            (&b"order,customer\n1,ada\n"[..], "mlr --icsv"),
            (b"\"order\";\"customer\"\r\n1;ada", "mlr --icsv"),
            (b"order\tcustomer\n", "--itsv"),
            (b"name;gr\xf6\xdfe\n", "mlr --icsv"),
            (b"PK\x03\x04\x14\0", "unzip -p"),
            (b"PAR1\x15\x04", "Parquet"),
            (b"BZh91AY", "bzip2 -dc"),
            (b"<?xml version", "XML"),
            (b"```json\n{}", "fence"),
            (b"order: 17\nitems:\n  - name: tea\n    price: 3\n", "yq -o json"),
            (b"- a: 1\n- a: 2\n", "yq -o json"),
            (b"- tea\n- milk\n", "yq -o json"),
            (b"2024-03-04T12:00:00Z INFO started, all is well\n", "jq -cR"),
            (b"2024-03-04 12:00:00,123 [main] ERROR no\n", "jq -cR"),
            (b"[2024-03-04 12:00:00] started\n", "jq -cR"),
            (b"Mar  4 12:00:00 host sshd[12]: accepted\n", "jq -cR"),
            (b"INFO: started\nINFO: ready\n", "jq -cR"),
            (b"[main] INFO started\n", "jq -cR"),
            (b"1709553600 WARN low\n", "jq -cR"),
            (b"10.0.0.1 - - [04/Mar/2024:12:00:00 +0000] \"GET / HTTP/1.1\" 200 5\n", "jq -cR"),
        ] {
            let hint = format_conversion_hint(text).unwrap_or_default();
            assert!(hint.contains(expected), "{text:?}: {hint}");
        }
        let mut tar_header = vec![b'a'; 600];
        tar_header[257..262].copy_from_slice(b"ustar");
        assert!(format_conversion_hint(&tar_header).unwrap().contains("tar -xOf"));
    }

    #[test]
    fn invalid_json_is_not_detected_as_other_format() {
        for text in [
            "{\"a\":1,}",
            "{'a': 1, 'b': 2}",
            "[1,2",
            "hello",
            "{\"a\": ERROR 1}",
            "-17-",
            "{a: 1}",
            "{\"a\":1},",
            "nul",
        ] {
            assert_eq!(format_conversion_hint(text.as_bytes()), None, "{text}");
        }
    }
}
