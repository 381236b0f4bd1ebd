//! The static files of the page. They are built from `web/src` and checked in, so that a checkout can be
//! built with only a Rust toolchain.

use axum::Router;
use axum::http::header;
use axum::routing::get;

const ICON: &str = include_str!("../web/dist/egg.svg");
/// The path, content type and text of each file. The files are the same for every cluster, so they are served
/// without authentication.
const FILES: [(&str, &str, &str); 7] = [
    ("/", "text/html; charset=utf-8", include_str!("../web/dist/index.html")),
    ("/assets/app.js", "text/javascript; charset=utf-8", include_str!("../web/dist/app.js")),
    ("/assets/app.css", "text/css; charset=utf-8", include_str!("../web/dist/app.css")),
    ("/assets/shared.css", "text/css; charset=utf-8", include_str!("../web/dist/shared.css")),
    ("/assets/shared.js", "text/javascript; charset=utf-8", include_str!("../web/dist/shared.js")),
    ("/assets/egg.svg", "image/svg+xml", ICON),
    ("/favicon.ico", "image/svg+xml", ICON),
];

/// Allows only our own files to run or load, whatever text gets into the page. Thumbnails are blobs.
pub(crate) const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' blob:; \
     media-src 'self'; frame-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

pub(crate) fn is_file(path: &str) -> bool {
    FILES.iter().any(|(served, ..)| *served == path)
}

/// Serves the files whose paths are `wanted`.
pub(crate) fn router_of(wanted: fn(&str) -> bool) -> Router {
    FILES.into_iter().filter(|(path, ..)| wanted(path)).fold(Router::new(), |router, (path, kind, text)| {
        let headers = [
            (header::CONTENT_TYPE, kind),
            // A cached page from the previous version must not be used with the new version's API.
            (header::CACHE_CONTROL, "no-cache"),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
        ];
        router.route(path, get(move || async move { (headers, text) }))
    })
}
