//! The connection to one host of shards. Steps that are ready at the same time go there in one call, because a call of gRPC costs
//! more CPU than a step.
//!
//! No step waits for another one: neither for one that is not ready yet, nor for the answer to one in the same call. If a joint call
//! ends without the answer to a step, that step is sent alone. Hosts of 0.1.0 refuse all joint calls, so until they are upgraded,
//! steps take one round trip more there.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use eggs_proto::limits::{MESSAGE_BYTES_MAX, STEPS_BYTES_MAX, STEPS_MAX};
use eggs_proto::pb::shard_service_client::ShardServiceClient;
use eggs_proto::pb::step_service_client::StepServiceClient;
use eggs_proto::{Message, pb};
use eggs_wire::Channel;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;

/// How long one replica may take for a step. Then another one is tried.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The tag and the length before each request in [`pb::Steps`].
const FRAMING_BYTES: usize = 4;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ShardHost {
    channel: Channel,
    /// The driver bounds these by its requests in flight.
    ready: Arc<Mutex<Vec<QueuedStep>>>,
}

#[derive(Debug)]
struct QueuedStep {
    request: pb::ShardRequest,
    /// If this is dropped, the caller sends the step alone.
    reply: oneshot::Sender<pb::ShardReply>,
}

impl ShardHost {
    pub(crate) fn new(channel: Channel) -> ShardHost {
        ShardHost { channel, ready: Arc::default() }
    }

    /// Sends a step, which may arrive twice. The caller limits the time.
    pub(crate) async fn call(&self, request: pb::ShardRequest) -> Result<pb::ShardReply, Status> {
        let (reply, replied) = oneshot::channel();
        self.ready.lock().push(QueuedStep { request: request.clone(), reply });
        // Tasks that can run now add their steps. Whichever continues first sends all of them.
        tokio::task::yield_now().await;
        let mut ready = take(&mut *self.ready.lock());
        // A step that was given up may have been here for long, and must not arrive that late (XD-10).
        ready.retain(|step| !step.reply.is_closed());
        for steps in calls(ready).into_iter().filter(|steps| steps.len() > 1) {
            // A task of its own, because this caller may give up before the others. It ends by its time limit.
            tokio::spawn(tokio::time::timeout(ATTEMPT_TIMEOUT, call_together(self.channel.clone(), steps)));
        }
        if let Ok(reply) = replied.await {
            return Ok(reply);
        }
        let mut client = ShardServiceClient::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Ok(client.call(request).await?.into_inner())
    }
}

/// Divides steps into calls within the limits of [`pb::Steps`]. A step that exceeds them by itself is alone in its call.
fn calls(steps: Vec<QueuedStep>) -> Vec<Vec<QueuedStep>> {
    let (mut calls, mut bytes) = (Vec::<Vec<QueuedStep>>::new(), 0);
    for step in steps {
        let more = step.request.encoded_len() + FRAMING_BYTES;
        match calls.last_mut() {
            Some(call) if call.len() < STEPS_MAX && bytes + more <= STEPS_BYTES_MAX => {
                call.push(step);
                bytes += more;
            }
            _ => {
                calls.push(vec![step]);
                bytes = more;
            }
        }
    }
    calls
}

/// Passes on each reply as it comes. The error needs no report: the steps meet it again when they are sent alone.
async fn call_together(channel: Channel, steps: Vec<QueuedStep>) -> Result<(), Status> {
    let (requests, mut callers): (_, Vec<_>) =
        steps.into_iter().map(|step| (step.request, Some(step.reply))).unzip();
    let mut client = StepServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let mut replies = client.call(pb::Steps { requests }).await?.into_inner();
    let answered = metrics::counter!("eggs_crossdir_joint_steps_total");
    while let Some(pb::StepReply { index, reply }) = replies.message().await? {
        let caller = callers.get_mut(index as usize).and_then(Option::take);
        if let Some((caller, reply)) = caller.zip(reply) {
            answered.increment(1);
            // The caller may have stopped waiting.
            let _ = caller.send(reply);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use eggs_daemon::{CancellationToken, channel, server};
    use eggs_proto::pb::shard_service_server::{ShardService, ShardServiceServer};
    use tonic::{Request, Response};

    use super::*;

    /// Has the services of 0.1.0. The time in each reply is the shard of its request.
    struct EarlierHost;

    #[tonic::async_trait]
    impl ShardService for EarlierHost {
        async fn call(&self, request: Request<pb::ShardRequest>) -> Result<Response<pb::ShardReply>, Status> {
            let header =
                pb::ReplyHeader { version: 0, time: request.into_inner().shard.into(), ..Default::default() };
            Ok(Response::new(pb::ShardReply { header: Some(header), result: None, tickets: Vec::new() }))
        }
    }

    #[tokio::test]
    async fn a_host_without_joint_calls_answers_each_step_alone() {
        let listener = server::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let host =
            ShardHost::new(channel::connect(&listener.local_addr().unwrap().to_string(), None).unwrap());
        let routes = server::grpc(ShardServiceServer::new(EarlierHost));
        tokio::spawn(server::serve(listener, routes, CancellationToken::new()));
        let call = async |number| host.call(step(number, 1).request).await.unwrap().header.unwrap().time;
        assert_eq!(tokio::join!(call(1), call(2), call(3)), (1, 2, 3));
    }

    #[tokio::test]
    async fn steps_that_were_given_up_are_not_sent_with_later_ones() {
        let listener = server::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let host =
            ShardHost::new(channel::connect(&listener.local_addr().unwrap().to_string(), None).unwrap());
        let mut context = Context::from_waker(Waker::noop());
        for number in 0..2 {
            assert!(pin!(host.call(step(number, 1).request)).poll(&mut context).is_pending());
        }
        assert_eq!(host.ready.lock().len(), 2);
        let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
        let (before, mut later) = (tasks(), pin!(host.call(step(2, 1).request)));
        for _ in 0..2 {
            assert!(later.as_mut().poll(&mut context).is_pending());
        }
        assert_eq!((host.ready.lock().len(), tasks()), (0, before), "a joint call has begun");
    }

    /// The shard says which step it is.
    fn step(number: usize, bytes: usize) -> QueuedStep {
        let header = pb::RequestHeader { secret: vec![7; bytes].into(), ..pb::RequestHeader::default() };
        let request = pb::ShardRequest { header: Some(header), shard: number as u32, op: None };
        QueuedStep { request, reply: oneshot::channel().0 }
    }

    /// Checks the calls for steps of these sizes, and returns their lengths.
    fn divided(sizes: &[usize]) -> Vec<usize> {
        let calls = calls(sizes.iter().enumerate().map(|(number, &bytes)| step(number, bytes)).collect());
        assert!(calls.iter().flatten().map(|step| step.request.shard as usize).eq(0..sizes.len()));
        for call in calls.iter().filter(|call| call.len() > 1) {
            let steps = pb::Steps { requests: call.iter().map(|step| step.request.clone()).collect() };
            assert!(steps.encoded_len() <= STEPS_BYTES_MAX, "{sizes:?}");
        }
        calls.iter().map(Vec::len).collect()
    }

    #[test]
    fn every_step_is_in_one_call_that_its_host_takes() {
        assert!(divided(&[]).is_empty());
        assert_eq!(divided(&[100; 2 * STEPS_MAX + 1]), [STEPS_MAX, STEPS_MAX, 1]);
        assert_eq!(divided(&[1, 1, STEPS_BYTES_MAX, 1, 1]), [2, 1, 2]);
        let half = STEPS_BYTES_MAX / 2;
        let lengths: Vec<_> = (half - 32..half).map(|bytes| divided(&[bytes, bytes])).collect();
        assert!(lengths.contains(&vec![2]) && lengths.contains(&vec![1, 1]));
    }
}
