//! Determines the `Content-Type` of a file: the stored type if there is one, and otherwise the type for its
//! extension.
//!
//! The table is built in, so that all gateways agree regardless of what their machines have installed.

use crate::record::Record;

/// The type of a file about which nothing is known.
pub const UNKNOWN: &str = "application/octet-stream";

/// Media types with their file extensions. `ts` is omitted, because it means both TypeScript and video.
const TYPES: &[(&str, &[&str])] = &[
    ("application/epub+zip", &["epub"]),
    ("application/gzip", &["gz", "tgz"]),
    ("application/json", &["json", "map", "ipynb"]),
    ("application/manifest+json", &["webmanifest"]),
    ("application/pdf", &["pdf"]),
    ("application/sql", &["sql"]),
    ("application/toml", &["toml"]),
    ("application/vnd.apache.parquet", &["parquet"]),
    ("application/vnd.apple.mpegurl", &["m3u8"]),
    ("application/vnd.openxmlformats-officedocument.presentationml.presentation", &["pptx"]),
    ("application/vnd.openxmlformats-officedocument.spreadsheetml.sheet", &["xlsx"]),
    ("application/vnd.openxmlformats-officedocument.wordprocessingml.document", &["docx"]),
    ("application/wasm", &["wasm"]),
    ("application/x-bzip2", &["bz2"]),
    ("application/x-ndjson", &["jsonl", "ndjson"]),
    ("application/x-tar", &["tar"]),
    ("application/x-xz", &["xz"]),
    ("application/xhtml+xml", &["xhtml"]),
    ("application/xml", &["xml"]),
    ("application/yaml", &["yaml", "yml"]),
    ("application/zip", &["zip"]),
    ("application/zstd", &["zst"]),
    ("audio/flac", &["flac"]),
    ("audio/mp4", &["m4a"]),
    ("audio/mpeg", &["mp3"]),
    ("audio/ogg", &["oga", "ogg", "opus"]),
    ("audio/wav", &["wav"]),
    ("font/otf", &["otf"]),
    ("font/ttf", &["ttf"]),
    ("font/woff", &["woff"]),
    ("font/woff2", &["woff2"]),
    ("image/avif", &["avif"]),
    ("image/bmp", &["bmp"]),
    ("image/gif", &["gif"]),
    ("image/heic", &["heic"]),
    ("image/jpeg", &["jpeg", "jpg"]),
    ("image/png", &["png"]),
    ("image/svg+xml", &["svg"]),
    ("image/tiff", &["tif", "tiff"]),
    ("image/vnd.microsoft.icon", &["ico"]),
    ("image/webp", &["webp"]),
    ("text/calendar", &["ics"]),
    ("text/css", &["css"]),
    ("text/csv", &["csv"]),
    ("text/html", &["htm", "html"]),
    ("text/javascript", &["cjs", "js", "mjs"]),
    ("text/markdown", &["md"]),
    ("text/plain", &["cfg", "conf", "diff", "ini", "log", "patch", "rst", "tex", "txt"]),
    ("text/plain", &["c", "cc", "cpp", "go", "h", "java", "proto", "py", "r", "rs", "sh"]),
    ("text/tab-separated-values", &["tsv"]),
    ("text/vtt", &["vtt"]),
    ("video/mp4", &["m4v", "mp4"]),
    ("video/mpeg", &["mpeg", "mpg"]),
    ("video/quicktime", &["mov"]),
    ("video/webm", &["webm"]),
    ("video/x-matroska", &["mkv"]),
];

/// Returns the type for the extension of a name or path.
pub fn of_name(name: &[u8]) -> &'static str {
    let Some(dot) = name.iter().rposition(|&byte| byte == b'.') else { return UNKNOWN };
    let is_it = |extension: &&str| name[dot + 1..].eq_ignore_ascii_case(extension.as_bytes());
    TYPES.iter().find(|(_, extensions)| extensions.iter().any(is_it)).map_or(UNKNOWN, |(known, _)| known)
}

/// Returns whether a media type returned by [`of_name`] is text.
pub fn is_text(media_type: &str) -> bool {
    media_type.starts_with("text/")
        || ["json", "sql", "toml", "xml", "yaml"].iter().any(|syntax| media_type.ends_with(syntax))
}

/// Returns the media type of the file with this name and S3 metadata record.
pub fn of<'a>(name: &[u8], record: &'a Record) -> &'a str {
    record.headers.get("content-type").map_or_else(|| of_name(name), String::as_str)
}

/// Returns a type that is safe to serve from a port that also has an API. Any type that a browser could load
/// as a page, script or stylesheet of that origin is replaced with [`UNKNOWN`] (DB-4).
pub fn passive(media_type: &str) -> &str {
    // Reject lists of types, because browsers use the last one.
    let is_one = media_type.bytes().all(|byte| matches!(byte, b' '..=b'~') && byte != b',');
    let essence = media_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let is_active = essence.ends_with("xml")
        || ["html", "script", "css", "xsl", "wasm", "multipart/"].iter().any(|word| essence.contains(word));
    if is_one && essence.contains('/') && !is_active { media_type } else { UNKNOWN }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_is_chosen_by_the_last_extension() {
        for (name, expected) in [
            ("a/i.HTML", "text/html"),
            ("i.html.gz", "application/gzip"),
            ("html", UNKNOWN),
            ("a.html/", UNKNOWN),
            ("a.html/b", UNKNOWN),
            ("a.", UNKNOWN),
        ] {
            assert_eq!(of_name(name.as_bytes()), expected, "{name}");
        }
    }

    /// DB-4.
    #[test]
    fn attachments_never_get_a_type_that_browsers_execute() {
        let by_name = [".html", ".xhtml", ".svg", ".xml", ".js", ".css", ".wasm"];
        let stored = ["Text/HTML ;a=b", "text/jscript", "image/png;a, text/html", "text/plain\n", "png", ""];
        for active in by_name.map(|name| of_name(name.as_bytes())).into_iter().chain(stored) {
            assert_eq!(passive(active), UNKNOWN, "{active}");
        }
        for harmless in ["text/plain; charset=utf-8", "application/x-own", of_name(b"a.docx")] {
            assert_eq!(passive(harmless), harmless);
        }
    }
}
