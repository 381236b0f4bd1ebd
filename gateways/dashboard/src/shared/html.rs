//! HTML pages for share links. They name the link's creator, and reveal nothing about the directories above
//! the link. They work without scripts, and `web/src/shared` adds thumbnails and the viewer to a listing.

use std::fmt::Write as _;

use axum::http::StatusCode;
use axum::http::header::WWW_AUTHENTICATE;
use axum::response::{Html, IntoResponse, Response};
use bytes::Bytes;
use eggs_client::{Entry, in_url};
use eggs_daemon::server::SHARE_LINKS;
use eggs_proto::{Time, text};
use eggs_trees::path::escape;
use eggs_trees::times;

use super::visit::{ShareLinkVisit, SharedDirPage, SubtreeTotals, as_file};
use crate::error::ApiErrorCode;
use crate::media::{self, Media};

/// Renders an error page from the code alone. Error messages may contain paths, so visitors never see them.
pub(super) fn refusal(code: ApiErrorCode) -> Response {
    let (status, words) = match code {
        ApiErrorCode::NotKept => (StatusCode::GONE, "Files from that point in time are no longer kept."),
        ApiErrorCode::Busy => {
            (StatusCode::TOO_MANY_REQUESTS, "There are too many requests. Try again in a moment.")
        }
        ApiErrorCode::Unavailable => {
            (StatusCode::SERVICE_UNAVAILABLE, "The files cannot be read now. Try again later.")
        }
        ApiErrorCode::Refused => {
            (StatusCode::CONFLICT, "This cannot be downloaded as a whole. Download it in parts.")
        }
        _ => (
            StatusCode::NOT_FOUND,
            "This link is no longer valid, or there is no such file. Ask its sender for a new one.",
        ),
    };
    (status, document("Not available", &format!("<h1>Not available</h1>\n<p>{words}</p>\n"))).into_response()
}

/// Makes the browser prompt for the password. The page itself is shown only if the user cancels the prompt.
pub(super) fn password_wanted(token: &str) -> Response {
    let body = "<h1>Password needed</h1>\n<p>Reload this page, and type the password that you got from the sender, with any user name. If it is refused, the link may no longer be valid.</p>\n";
    // Browsers remember one password for each realm.
    let realm = blake3::hash(token.as_bytes()).to_hex();
    let challenge = [(WWW_AUTHENTICATE, format!("Basic realm=\"link {}\"", &realm[..8]))];
    (StatusCode::UNAUTHORIZED, challenge, document("Password needed", body)).into_response()
}

/// Renders one page of the directory at `names`, relative to the link.
pub(super) fn listing(
    visit: &ShareLinkVisit,
    names: &[Bytes],
    page: &SharedDirPage,
    total: Option<SubtreeTotals>,
) -> Response {
    let top = shown(visit.name());
    let mut here = format!("{SHARE_LINKS}{}/", in_url(visit.token.as_bytes()));
    let mut body = format!("<h1><a href=\"{here}\">{top}</a>");
    for name in names {
        here = format!("{here}{}/", in_url(name));
        let _ = write!(body, " / <a href=\"{here}\">{}</a>", shown(name));
    }
    let total = total.map_or_else(String::new, |SubtreeTotals { files, bytes }| {
        format!("{}, {} in all. ", text::count(files, "file", "files"), text::size(bytes))
    });
    let _ = write!(
        body,
        "</h1>\n<p><a class=\"button\" rel=\"nofollow\" href=\"{here}?zip\">Download all as zip</a>\n\
         <span>{}</span></p>\n\
         <table>\n<tr><th>Name</th><th>Size</th><th>Modified</th></tr>\n",
        about_link(visit, &total)
    );
    body.extend(page.entries.iter().map(|entry| row(&here, entry)));
    body.push_str("</table>\n");
    if page.entries.is_empty() {
        body.push_str("<p>This directory is empty.</p>\n");
    }
    if let Some(next) = &page.next {
        let _ = writeln!(body, "<p><a href=\"{here}?after={}\">Next page</a></p>", in_url(next));
    }
    body.push_str("<script type=\"module\" src=\"/assets/shared.js\"></script>\n");
    document(&names.last().map_or(top, |name| shown(name)), &body).into_response()
}

/// Renders the page that shows one photo, video, sound or PDF.
pub(super) fn file(visit: &ShareLinkVisit, name: &[u8], media: Media, size: u64) -> Response {
    let player = match media {
        Media::Image => "<img class=\"single\" src=\"?inline\" alt=\"The shared image\">",
        Media::Video => "<video class=\"single\" src=\"?inline\" controls playsinline></video>",
        Media::Audio => "<audio class=\"single\" src=\"?inline\" controls></audio>",
        Media::Pdf => "<iframe class=\"single\" src=\"?inline\" title=\"The shared PDF\"></iframe>",
    };
    let name = shown(name);
    let about = about_link(visit, &format!("{}. ", text::size(size)));
    let body = format!(
        "<h1>{name}</h1>\n<p><a class=\"button\" href=\"?download\">Download</a>\n<span>{about}</span></p>\n{player}\n"
    );
    document(&name, &body).into_response()
}

/// Says who has made the link, which time it shows, and when it ends. `size` is a sentence about its contents.
fn about_link(visit: &ShareLinkVisit, size: &str) -> String {
    let at = Time(visit.link.at);
    let instant = if at.is_unset() { String::new() } else { format!("As it was at {}. ", utc(at)) };
    let maker = &visit.link.user;
    let sender =
        if maker.is_empty() { String::new() } else { format!("Shared by {}. ", shown(maker.as_bytes())) };
    format!("{sender}{size}{instant}This link works until {}.", utc(Time(visit.link.expires_at)))
}

fn row(here: &str, entry: &Entry) -> String {
    let name = shown(&entry.name);
    let address = format!("{here}{}", in_url(&entry.name));
    if entry.target.is_directory() {
        return format!("<tr><td><a href=\"{address}/\">{name}/</a></td><td></td><td></td></tr>\n");
    }
    let Some(file) = as_file(entry) else { return format!("<tr><td>{name}</td><td></td><td></td></tr>\n") };
    let size = text::size(file.size);
    let media = Media::of_name(&entry.name).map_or_else(String::new, |kind| {
        let version = media::version(file);
        format!(" data-media=\"{}\" data-size=\"{}\" data-version=\"{version}\"", kind.word(), file.size)
    });
    format!(
        "<tr><td><a href=\"{address}\"{media}>{name}</a></td><td>{size}</td><td>{}</td></tr>\n",
        utc(file.mtime)
    )
}

fn document(title: &str, body: &str) -> Html<String> {
    Html(format!(
        "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n<title>{title}</title>\n\
         <link rel=\"icon\" href=\"/assets/egg.svg\">\n<link rel=\"stylesheet\" href=\"/assets/shared.css\">\n\
         <main>\n{body}</main>\n</html>\n"
    ))
}

/// Formats a time with minute precision. Returns an empty string if the time is unset or before 1970.
fn utc(time: Time) -> String {
    let is_known = !time.is_unset() && i64::try_from(time.0).is_ok();
    let written = times::rfc3339(time).replace('T', " ");
    written.get(..16).filter(|_| is_known).map(|minute| format!("{minute} UTC")).unwrap_or_default()
}

/// Escapes a name for use as HTML text. The result is never placed in an attribute.
fn shown(name: &[u8]) -> String {
    // Bidirectional control characters would reorder the letters, so that `txt.exe` reads as `exe.txt`.
    let reorders = |letter| matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    escape(name).replace(reorders, "\u{fffd}").replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
