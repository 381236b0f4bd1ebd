//! Connections to a port in the same process, which bypass sockets, HTTP/2 and TLS (ADR 0056). The port
//! authenticates their requests like any other request.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::{Request, Response};
use http_body::Frame;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tonic::body::Body;

/// A request and the channel for its response.
pub type Call = (Request<Body>, oneshot::Sender<Response<Body>>);
/// The server's end of an in-process connection. The queue cannot grow without limit, because each caller
/// waits for its response.
pub type Calls = mpsc::UnboundedReceiver<Call>;

static PORTS: Mutex<BTreeMap<String, mpsc::UnboundedSender<Calls>>> = Mutex::new(BTreeMap::new());

/// Receives the connections that this process makes to any of these addresses, until the receiver is dropped.
pub fn listen(addresses: impl IntoIterator<Item = String>) -> mpsc::UnboundedReceiver<Calls> {
    let ((sender, receiver), mut ports) = (mpsc::unbounded_channel(), PORTS.lock());
    ports.retain(|_, port| !port.is_closed());
    ports.extend(addresses.into_iter().map(|address| (address, sender.clone())));
    receiver
}

/// The caller's end of a connection.
#[derive(Debug, Clone)]
pub(crate) struct InProcessConnection(mpsc::UnboundedSender<Call>);

impl InProcessConnection {
    /// Connects to the port at `address`. Returns `None` if no port in this process has that address.
    pub fn connect(address: &str) -> Option<InProcessConnection> {
        let (sender, receiver) = mpsc::unbounded_channel();
        PORTS.lock().get(address)?.send(receiver).ok().map(|()| InProcessConnection(sender))
    }

    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    pub async fn call(self, request: Request<Body>) -> Response<Body> {
        let (answer, answered) = oneshot::channel();
        // Copy the data, because a slice would keep the caller's whole buffer alive for as long as a disk
        // hangs.
        let copy = |frame: Frame<Bytes>| frame.map_data(|data| Bytes::copy_from_slice(&data));
        let _ = self.0.send((request.map(|body| Body::new(body.map_frame(copy))), answer));
        answered.await.unwrap_or_else(|_| Status::unavailable("the port is closed").into_http())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tower::ServiceExt as _;

    use super::*;
    use crate::{Purpose, connect};

    #[tokio::test]
    async fn calls_stay_in_the_process_until_its_port_closes() {
        // Nothing listens on this socket.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let mut port = listen([address.clone()]);
        let ping = [Duration::from_secs(1); 2];
        let purpose = Purpose {
            stream_window: 1 << 16,
            connection_window: 1 << 20,
            frame_bytes_max: 1 << 14,
            ping,
            pings_idle: false,
        };
        let channel = connect(&address, &purpose, None).unwrap().or_inside(&address);
        let call = || channel.clone().oneshot(Request::new(Body::empty()));

        let mut calls = port.try_recv().unwrap();
        let answered = tokio::spawn(call());
        let (_, caller) = calls.recv().await.unwrap();
        caller.send(Response::builder().status(204).body(Body::empty()).unwrap()).unwrap();
        assert_eq!(answered.await.unwrap().unwrap().status(), 204);
        drop(calls);
        assert!(call().await.is_err(), "it has tried the socket");
    }
}
