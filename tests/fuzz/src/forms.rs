//! Uploads by HTML form: the multipart body, and the policy that its signer wrote.

use std::time::SystemTime;

use eggs_s3_core::form::{FIELDS_BYTES_MAX, FieldReader, Policy, PostForm, Success};
use serde_json::Value;

use crate::Target;

/// The input is one byte that sets the chunk size, a line with the `Content-Type`, and the body.
pub const FORM: Target = Target { name: "form", check: check_form, seeds: forms };
/// The input is the JSON.
pub const POLICY: Target = Target { name: "form-policy", check: check_policy, seeds: policies };

/// This byte expands to a long text, so that short inputs can reach the limits. It never occurs in UTF-8.
const LONG: u8 = 0xfe;
const LONG_BYTES: usize = FIELDS_BYTES_MAX / 2;
const LONGS_MAX: usize = 3;
/// Limits the number of chunks of a long body, to keep the target fast.
const PIECES_MAX: usize = 512;
const CONTENT_TYPE: &str = "multipart/form-data; boundary=b";
const DELIMITER: &[u8] = b"\r\n--b";

/// The fields and the file, or the error code.
type Outcome = Result<(PostForm, Vec<u8>), &'static str>;

fn check_form(input: &[u8]) -> bool {
    let Some((&piece_bytes, input)) = input.split_first() else { return false };
    let Some(line_bytes) = input.iter().position(|&byte| byte == b'\n') else { return false };
    let content_type = String::from_utf8_lossy(&input[..line_bytes]);
    let short = &input[line_bytes + 1..];
    let parts = short.splitn(LONGS_MAX + 1, |&byte| byte == LONG).collect::<Vec<_>>();
    let body = parts.join(&[b'x'; LONG_BYTES][..]);
    let piece_bytes = 1 + usize::from(piece_bytes) + body.len() / PIECES_MAX;

    if !short.windows(DELIMITER.len()).any(|window| window == DELIMITER) {
        let (_, file) = read(CONTENT_TYPE, &encode(&[("key", "k")], short), piece_bytes).unwrap();
        assert_eq!(file, short, "a file changes on its way through a form");
    }
    match (read(&content_type, &body, usize::MAX), read(&content_type, &body, piece_bytes)) {
        (Ok((form, file)), Ok((form_in_pieces, file_in_pieces))) => {
            assert_eq!(format!("{form:?}"), format!("{form_in_pieces:?}"));
            assert_eq!(file, file_in_pieces);
            check_fields(&form);
            return true;
        }
        // A form that is too long and also malformed may be refused for either reason.
        (Err(code), Err(other)) => {
            assert!(code == other || body.len() + 2 > FIELDS_BYTES_MAX, "{code}, {other}");
        }
        (whole, in_pieces) => panic!("whole: {:?}, in pieces: {:?}", whole.err(), in_pieces.err()),
    }
    false
}

/// Reads a body as the gateway does.
fn read(content_type: &str, body: &[u8], piece_bytes: usize) -> Outcome {
    let mut fields = FieldReader::new(content_type).map_err(|refusal| refusal.code)?;
    let mut pieces = body.chunks(piece_bytes);
    let (form, mut reader) = loop {
        let piece = pieces.next().ok_or("MalformedPOSTRequest")?;
        if let Some(begun) = fields.take(piece).map_err(|refusal| refusal.code)? {
            break begun;
        }
    };
    let mut file = Vec::new();
    for piece in std::iter::once(&[][..]).chain(pieces) {
        file.extend_from_slice(&reader.take(piece).map_err(|refusal| refusal.code)?);
        assert!(reader.held_bytes() <= FIELDS_BYTES_MAX, "S3-5: the reader holds {}", reader.held_bytes());
    }
    reader.end().map_err(|refusal| refusal.code)?;
    Ok((form, file))
}

fn check_fields(form: &PostForm) {
    if form.signature() == Ok(None) {
        assert_eq!(form.field("policy"), None, "a form with a policy is anonymous");
    }
    for (name, _) in form.headers().unwrap_or_default() {
        assert!(!["host", "authorization", "content-length", "x-amz-copy-source"].contains(&name), "{name}");
    }
    if let Success::Redirect(url) = form.success() {
        assert!(url.starts_with("http") && !url.contains(['\r', '\n']), "{url:?}");
    }
}

/// Encodes a body as browsers send it.
fn encode(fields: &[(&str, &str)], file: &[u8]) -> Vec<u8> {
    let begin = |name: &str| format!("--b\r\nContent-Disposition: form-data; name=\"{name}\"");
    let fields =
        fields.iter().map(|(name, value)| format!("{}\r\n\r\n{value}\r\n", begin(name))).collect::<String>();
    let before =
        format!("{fields}{}; filename=\"C:\\a.png\"\r\nContent-Type: image/png\r\n\r\n", begin("file"));
    let after = format!("\r\n{}\r\n\r\nGo\r\n--b--\r\n", begin("submit"));
    [before.as_bytes(), file, after.as_bytes()].concat()
}

fn forms() -> Vec<Vec<u8>> {
    let v2 =
        [("key", "k"), ("AWSAccessKeyId", "id"), ("policy", "e30="), ("signature", "s"), ("acl", "private")];
    let v4 = [
        ("policy", "e30="),
        ("x-amz-algorithm", "AWS4-HMAC-SHA256"),
        ("x-amz-credential", "id/20300101/region/s3/aws4_request"),
        ("x-amz-date", "20300101T000000Z"),
        ("x-amz-signature", "s"),
        ("success_action_status", "201"),
    ];
    let anonymous = [("key", "in/${filename}"), ("redirect", "https://a.test"), ("x-amz-meta-a", "")];
    let bodies = [encode(&v2, b""), encode(&v4, b"\r\n--\r\n"), encode(&anonymous, &[LONG])];
    bodies.map(|body| [b"\x06", CONTENT_TYPE.as_bytes(), b"\n", &body].concat()).into()
}

fn check_policy(json: &[u8]) -> bool {
    let Ok(policy) = Policy::parse(json) else { return false };
    assert!(!policy.sizes.is_empty());
    let (form, _) = read(CONTENT_TYPE, &encode(&[("key", "a/b"), ("content-type", "x/y")], b""), 64).unwrap();
    let is_allowed = policy.check(&form, SystemTime::UNIX_EPOCH).is_ok();
    let Ok(value) = serde_json::from_slice::<Value>(json) else { return true };
    let plain = value.to_string();
    if is_allowed {
        let plain = plain.to_ascii_lowercase();
        assert!(
            plain.contains("key\"") && plain.contains("content-type\""),
            "S3-1: a field has no condition"
        );
    }
    // Rewriting S3's extensions to JSON must leave plain JSON unchanged. Skip values that do not round-trip,
    // because serde_json does not read every float back exactly.
    if serde_json::from_str::<Value>(&plain).is_ok_and(|again| again == value) {
        assert_eq!(format!("{policy:?}"), format!("{:?}", Policy::parse(plain.as_bytes()).unwrap()));
    }
    true
}

fn policies() -> Vec<Vec<u8>> {
    let conditions = [
        r#"{"key": "a/b"}, ["starts-with", "$Content-Type", "x/"], ["content-length-range", 1, "9"]"#,
        r#"["eq", "$key", "\$\v\",]"], {"x-amz-meta-a": 1.5,},"#,
    ];
    let policy =
        |conditions| format!(r#"{{"expiration": "2030-01-31T12:00:00.000Z", "conditions": [{conditions}]}}"#);
    conditions.map(|conditions| policy(conditions).into_bytes()).into()
}
