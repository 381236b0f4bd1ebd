//! A simulated browser: curl with a cookie.

use std::process::Command;

use eggs_tests::{Ctl, TOO_LONG, run};
use serde_json::{Value, json};

#[derive(Debug, Clone)]
pub struct Browser {
    /// The server's origin, such as `https://127.0.0.1:5000`.
    pub origin: String,
    headers: Vec<String>,
}

#[derive(Debug)]
pub struct BrowserResponse {
    pub status: u16,
    headers: String,
    pub body: Vec<u8>,
}

/// Returns the origin and the token of a link that `eggsctl dashboard` prints.
pub fn link(ctl: &Ctl, options: &str) -> (String, String) {
    let printed = ctl.run(format!("dashboard {options}").split_whitespace()).code(0).text();
    let (origin, token) = printed.trim().split_once("/#login=").unwrap_or_else(|| panic!("{printed}"));
    (origin.to_owned(), token.to_owned())
}

/// Percent-encodes text for use as a query value.
pub fn query(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

impl Browser {
    /// Creates a browser that sends the same headers as the dashboard page, but has no cookie.
    pub fn at(origin: impl Into<String>) -> Browser {
        Browser::bare(origin).with("x-eggs-request: 1")
    }

    pub fn bare(origin: impl Into<String>) -> Browser {
        Browser { origin: origin.into(), headers: Vec::new() }
    }

    pub fn logged_in(ctl: &Ctl, options: &str) -> Browser {
        let (origin, token) = link(ctl, options);
        let browser = Browser::at(origin);
        browser.with(&browser.post("/session", json!({ "token": token })).cookie())
    }

    pub fn with(&self, header: &str) -> Browser {
        Browser { origin: self.origin.clone(), headers: [&self.headers[..], &[header.to_owned()]].concat() }
    }

    pub fn get(&self, route: &str) -> BrowserResponse {
        self.send("GET", route, None)
    }

    pub fn post(&self, route: &str, body: Value) -> BrowserResponse {
        self.send_json("POST", route, &body)
    }

    pub fn send_json(&self, method: &str, route: &str, body: &Value) -> BrowserResponse {
        self.with("content-type: application/json").send(method, route, Some(body.to_string().as_bytes()))
    }

    /// Sends an API request. `route` is relative to `/api/v1`.
    pub fn send(&self, method: &str, route: &str, body: Option<&[u8]>) -> BrowserResponse {
        self.open(method, &format!("/api/v1{route}"), body)
    }

    pub fn open(&self, method: &str, path: &str, body: Option<&[u8]>) -> BrowserResponse {
        let mut curl = Command::new("curl");
        curl.args(["-qsSik", "--noproxy", "*", "--globoff", "-H", "expect:", "-X", method]);
        // Over HTTP/2, curl drops an error response that arrives before it has sent the body. No test sends a
        // large body that is rejected.
        curl.args(body.filter(|body| body.len() < 1 << 20).map(|_| "--http1.1"));
        curl.args(self.headers.iter().flat_map(|header| ["-H", header]));
        curl.args(body.iter().flat_map(|_| ["--data-binary", "@-"])).arg(format!("{}{path}", self.origin));
        let outcome = run(&mut curl, body.unwrap_or_default(), TOO_LONG);
        let end = outcome.stdout.windows(4).position(|four| four == b"\r\n\r\n");
        let (headers, body) =
            outcome.stdout.split_at(end.unwrap_or_else(|| panic!("{path}: {}", outcome.stderr)));
        let headers = String::from_utf8_lossy(headers).into_owned();
        BrowserResponse {
            status: headers.split(' ').nth(1).unwrap().parse().unwrap(),
            headers,
            body: body[4..].to_vec(),
        }
    }
}

impl BrowserResponse {
    pub fn header(&self, name: &str) -> &str {
        let mut headers = self.headers.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).map_or("", |(_, value)| value)
    }

    /// Returns the header with which a browser sends the cookie back.
    pub fn cookie(&self) -> String {
        self.ok();
        format!("cookie: {}", self.header("set-cookie").split(';').next().unwrap())
    }

    #[track_caller]
    pub fn json(&self, status: u16) -> Value {
        let text = String::from_utf8_lossy(&self.body);
        assert_eq!((self.status, self.header("content-type")), (status, "application/json"), "{text}");
        serde_json::from_str(&text).unwrap()
    }

    #[track_caller]
    pub fn ok(&self) -> Value {
        self.json(200)
    }
}
