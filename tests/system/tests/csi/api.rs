//! A mock Kubernetes API. It stores the Secrets of one namespace and accepts one token.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

pub const NAMESPACE: &str = "storage";
pub const TOKEN: &str = "token-of-the-test";

/// A fault injected into all requests with a given HTTP method.
#[derive(Debug, Clone, Copy)]
pub enum Fault {
    Status(u16),
    /// The requests have no effect and get no reply.
    Silence,
}

#[derive(Default)]
struct State {
    secrets: BTreeMap<String, Value>,
    fault: Option<(&'static str, Fault)>,
    unanswered: Vec<TcpStream>,
}

pub struct Api {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

impl Api {
    pub fn start() -> Api {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let api = Api { address: listener.local_addr().unwrap(), state: Arc::default() };
        let state = Arc::clone(&api.state);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // The controller may be killed in the middle of a request.
                let _ = serve(stream, &state);
            }
        });
        api
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn names(&self) -> Vec<String> {
        self.state.lock().unwrap().secrets.keys().cloned().collect()
    }

    pub fn secret(&self, name: &str) -> Option<Value> {
        self.state.lock().unwrap().secrets.get(name).cloned()
    }

    /// Adds, replaces or deletes a Secret, as an operator would.
    pub fn set_secret(&self, name: &str, secret: Option<Value>) {
        let secrets = &mut self.state.lock().unwrap().secrets;
        secrets.remove(name);
        secrets.extend(secret.map(|secret| (name.to_owned(), secret)));
    }

    pub fn set_fault(&self, fault: Option<(&'static str, Fault)>) {
        self.state.lock().unwrap().fault = fault;
    }

    /// Returns the number of requests left unanswered by [`Fault::Silence`].
    pub fn unanswered(&self) -> usize {
        self.state.lock().unwrap().unanswered.len()
    }
}

fn serve(mut stream: TcpStream, state: &Mutex<State>) -> Option<()> {
    let mut reader = BufReader::new(&stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>();
    let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let mut body = vec![0; header("content-length").map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body).ok()?;
    let (method, rest) = head.first()?.split_once(' ')?;
    let (path, _) = rest.split_once(' ')?;
    let mut state = state.lock().unwrap();
    let (status, reply) = match state.fault.filter(|(faulty, _)| *faulty == method) {
        _ if header("authorization") != Some(&format!("Bearer {TOKEN}")) => (401, json!({})),
        Some((_, Fault::Status(status))) => (status, json!({"message": "the test says no"})),
        Some((_, Fault::Silence)) => {
            state.unanswered.push(stream);
            return None;
        }
        None => answer(&mut state.secrets, method, path, &body),
    };
    let reply = reply.to_string();
    write!(
        stream,
        "HTTP/1.1 {status} -\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{reply}",
        reply.len()
    )
    .ok()
}

fn answer(secrets: &mut BTreeMap<String, Value>, method: &str, path: &str, body: &[u8]) -> (u16, Value) {
    let name = path.strip_prefix(&format!("/api/v1/namespaces/{NAMESPACE}/secrets"));
    let found = match (method, name.map(|name| name.trim_start_matches('/'))) {
        ("POST", Some("")) => {
            let secret: Value = serde_json::from_slice(body).unwrap();
            let name = secret["metadata"]["name"].as_str().unwrap();
            if secrets.contains_key(name) {
                return (409, json!({"message": "it exists"}));
            }
            secrets.insert(name.to_owned(), secret.clone());
            return (201, secret);
        }
        ("GET", Some(name)) => secrets.get(name).cloned(),
        ("DELETE", Some(name)) => secrets.remove(name),
        _ => return (403, json!({"message": "the role does not allow this"})),
    };
    found.map_or((404, json!({})), |secret| (200, secret))
}
