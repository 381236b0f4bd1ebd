//! Decides which stored files a browser may show, and with which headers (DB-4).
//!
//! Only the name decides, and only in favour of formats that cannot run scripts in the dashboard's origin. A file
//! with a misleading name goes to the decoder of that format, which rejects it. Everything else is plain text.

use eggs_transfer::media_type;

/// Gives a response its own origin, and lets it run and load nothing.
pub(crate) const SANDBOX_POLICY: &str = "default-src 'none'; frame-ancestors 'none'; sandbox";
/// Browsers refuse to start their PDF viewer in a sandbox. That viewer has an origin of its own, which is also
/// where the scripts of a PDF run.
const PDF_POLICY: &str = "default-src 'none'; object-src 'self'; frame-ancestors 'self'";
const PDF: &str = "application/pdf";
/// The image types that browsers display, and that cannot contain scripts.
const IMAGES: [&str; 6] = ["image/png", "image/jpeg", "image/gif", "image/webp", "image/avif", "image/bmp"];

/// A kind of file that the viewer shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Media {
    Image,
    Video,
    Audio,
    Pdf,
}

impl Media {
    pub fn of_name(name: &[u8]) -> Option<Media> {
        match media_type::of_name(name) {
            PDF => Some(Media::Pdf),
            kind if IMAGES.contains(&kind) => Some(Media::Image),
            kind if kind.starts_with("video/") => Some(Media::Video),
            kind if kind.starts_with("audio/") => Some(Media::Audio),
            _ => None,
        }
    }

    /// Returns the word for this kind in the API.
    pub fn word(self) -> &'static str {
        match self {
            Media::Image => "image",
            Media::Video => "video",
            Media::Audio => "audio",
            Media::Pdf => "pdf",
        }
    }
}

/// Returns the kind of preview that the page can show for a file with this name.
pub(crate) fn preview(name: &[u8]) -> Option<&'static str> {
    let is_text = || media_type::is_text(media_type::of_name(name)) || name.ends_with(b".ts");
    Media::of_name(name).map(Media::word).or_else(|| is_text().then_some("text"))
}

/// Returns the `Content-Type` and the `Content-Security-Policy` with which a browser may show a file.
pub(crate) fn inline_headers(name: &[u8]) -> (&'static str, &'static str) {
    match Media::of_name(name) {
        Some(Media::Pdf) => (PDF, PDF_POLICY),
        Some(_) => (media_type::of_name(name), SANDBOX_POLICY),
        None => ("text/plain; charset=utf-8", SANDBOX_POLICY),
    }
}

/// Returns the text that identifies a version of a file. It is the version's `ETag` without the quotes.
pub(crate) fn version(found: &eggs_client::Metadata) -> String {
    format!("{:x}", found.inode.0)
}
