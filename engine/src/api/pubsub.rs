//! Pub/sub in the embedded API. Channels are shared with Redis clients on all nodes.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use event_listener::EventListener;
use futures_lite::Stream;
use gridkv_core::account::ENTRY_BYTES;
use gridkv_core::error::Error;
use gridkv_core::pubsub::CHANNEL_BYTES_MAX;
use gridkv_core::pubsub::directory::{Listener, Subscriber};
use gridkv_core::pubsub::router::Publisher;
use gridkv_core::pubsub::{Topic, TopicKind};
use gridkv_core::{KEY_BYTES_MAX, glob};

use crate::api::blocking::block_on_timeout;
use crate::api::handle::Handle;
use crate::runtime::mailbox::{self, Port};
use crate::runtime::node::CONTROL_CORE;
use crate::runtime::state::CoreState;

/// Maximum number of steps for matching a channel against a pattern. A match that needs more fails.
const MATCH_STEPS_MAX: u64 = 1_000_000;

/// A published message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Message {
    /// The channel it was published on, not the pattern that matched.
    pub channel: Vec<u8>,
    /// The message body.
    pub payload: Vec<u8>,
}

impl Message {
    const fn memory_bytes(&self) -> usize {
        self.channel.len() + self.payload.len() + ENTRY_BYTES
    }
}

/// The buffer between the cores that publish messages and one subscription.
#[derive(Debug)]
struct Inbox {
    topic: Topic,
    bytes_max: usize,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    messages: VecDeque<Message>,
    bytes: usize,
    has_overflowed: bool,
    waker: Option<Waker>,
}

impl Inbox {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Listener for Inbox {
    fn on_message(&self, channel: &[u8], payload: &[u8]) {
        let Topic { kind, name } = &self.topic;
        let mut steps = MATCH_STEPS_MAX;
        if *kind == TopicKind::Pattern
            && glob::matches_within(name, channel, &mut steps) != Some(true)
        {
            return;
        }
        let message = Message { channel: channel.to_vec(), payload: payload.to_vec() };
        let mut queue = self.queue();
        // One unread change of a key stands for all later ones.
        if *kind == TopicKind::Key && !queue.messages.is_empty() {
            return;
        }
        queue.has_overflowed |= queue.bytes > self.bytes_max;
        if !queue.has_overflowed {
            queue.bytes += message.memory_bytes();
            queue.messages.push_back(message);
        }
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

const fn check_name(name: &[u8], max_bytes: usize) -> Result<(), Error> {
    if name.len() > max_bytes {
        Err(Error::KeyTooLarge { bytes: name.len(), max_bytes })
    } else {
        Ok(())
    }
}

impl Handle {
    /// Publishes a message to the subscribers of a channel: in this process, on client connections
    /// and on other nodes. Returns the number of subscribers on all reachable nodes. Applies
    /// backpressure while the core has many unsent messages.
    ///
    /// Delivery is at most once: messages are not stored, and those for an unreachable node are
    /// dropped. Messages from one caller on one channel stay in order.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// let mut news = store.subscribe("news").await?;
    /// assert_eq!(store.publish("news", "hello").await?, 1);
    /// assert_eq!(news.next().await.map(|message| message.payload), Some(b"hello".to_vec()));
    /// # Ok::<(), gridkv::Error>(())
    /// # })?;
    /// # engine.shutdown()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::KeyTooLarge`] if the channel exceeds the key size limit, [`Error::ValueTooLarge`]
    /// if the payload exceeds the value size limit, [`Error::Closed`], [`Error::CoreStopped`] and
    /// [`Error::Interrupted`].
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the message may be published.
    pub async fn publish(
        &self,
        channel: impl AsRef<[u8]>,
        payload: impl Into<Vec<u8>>,
    ) -> Result<usize, Error> {
        let (channel, payload) = (channel.as_ref().to_vec(), payload.into());
        check_name(&channel, CHANNEL_BYTES_MAX)?;
        let max_bytes = self.node().config.max_value;
        if payload.len() > max_bytes {
            return Err(Error::ValueTooLarge { bytes: payload.len(), max_bytes });
        }
        self.await_enqueued().await?;
        let core = self.node().layout.core_of(self.token_of(&channel));
        let (sender, receiver) = oneshot::async_channel();
        let publish = move |state: &mut CoreState| {
            let routing = &mut state.routing;
            let mut publisher = Publisher::default();
            let receivers =
                routing.router.publish(&mut publisher, TopicKind::Channel, &channel, &payload);
            // The receiver may have been dropped.
            let reply = move |_: &mut CoreState| _ = sender.send(receivers.cluster);
            if routing.router.is_congested() {
                routing.throttled.push(Box::new(reply));
            } else {
                reply(state);
            }
        };
        self.caller().post(core, mailbox::Message::Call(Box::new(publish))).await?;
        self.caller().wait_for(receiver).await
    }

    /// Subscribes to the messages published on a channel after this call. See [`Handle::publish`].
    /// In a cluster, it returns once all reachable nodes know of the subscription.
    ///
    /// # Errors
    ///
    /// As [`Handle::publish`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future leaves no subscription.
    pub async fn subscribe(&self, channel: impl AsRef<[u8]>) -> Result<Subscription, Error> {
        self.subscribe_to(Topic { kind: TopicKind::Channel, name: channel.as_ref().to_vec() }).await
    }

    /// Like [`Handle::subscribe`], for all channels that match a glob pattern such as `news.*`.
    ///
    /// # Errors
    ///
    /// As [`Handle::publish`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future leaves no subscription.
    pub async fn subscribe_matching(
        &self,
        pattern: impl AsRef<[u8]>,
    ) -> Result<Subscription, Error> {
        self.subscribe_to(Topic { kind: TopicKind::Pattern, name: pattern.as_ref().to_vec() }).await
    }

    /// Registers a subscription and waits until it is confirmed.
    pub(crate) async fn subscribe_to(&self, topic: Topic) -> Result<Subscription, Error> {
        check_name(
            &topic.name,
            if topic.kind == TopicKind::Key { KEY_BYTES_MAX } else { CHANNEL_BYTES_MAX },
        )?;
        let bytes_max = self.node().config.output_limit;
        let inbox = Arc::new(Inbox { topic, bytes_max, queue: Mutex::default() });
        self.node().pubsub.directory.add(&inbox.topic, Subscriber::Listener(inbox.clone()));
        // Created before the first await, so that cancellation removes the directory entry.
        let subscription = Subscription { handle: self.clone(), inbox, stop_listener: None };
        self.confirm_subscriptions().await.map(|()| subscription)
    }

    /// Waits until all reachable nodes know of the subscriptions of this node.
    pub(crate) async fn confirm_subscriptions(&self) -> Result<(), Error> {
        let (sender, reply) = oneshot::async_channel();
        // The receiver may have been dropped.
        let wait = move |state: &mut CoreState| {
            state.when_confirmed(Box::new(move |_: &mut CoreState| _ = sender.send(())));
        };
        self.caller().post(CONTROL_CORE, mailbox::Message::Call(Box::new(wait))).await?;
        reply.await.map_err(|_| Error::Interrupted)
    }
}

/// A subscription to a channel or pattern, cancelled on drop. See [`Handle::subscribe`]. It
/// implements [`Stream`].
///
/// The stream ends when the engine shuts down or the subscription [is cut
/// off](Subscription::is_cut_off).
pub struct Subscription {
    handle: Handle,
    inbox: Arc<Inbox>,
    stop_listener: Option<EventListener>,
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("topic", &self.inbox.topic).finish_non_exhaustive()
    }
}

impl Subscription {
    /// Waits for the next message. Returns `None` when the stream has ended.
    #[doc = cancel_safety!(stream)]
    pub async fn next(&mut self) -> Option<Message> {
        std::future::poll_fn(|context| self.poll_message(context)).await
    }

    /// Returns the next message if one is available, without waiting.
    pub fn try_next(&mut self) -> Option<Message> {
        let mut queue = self.inbox.queue();
        queue.messages.pop_front().inspect(|message| queue.bytes -= message.memory_bytes())
    }

    /// Blocks until the next message. Returns `None` after `timeout` or when the stream has ended.
    /// Must not be called on a core.
    pub fn next_within(&mut self, timeout: Duration) -> Option<Message> {
        block_on_timeout(timeout, self.next()).flatten()
    }

    /// Returns true if more than `output_limit` bytes were left unread. Earlier messages can still
    /// be read; later ones require a new subscription.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.inbox.queue().has_overflowed
    }

    fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Option<Message>> {
        loop {
            // Check before reading, so that no message before the end of the stream is missed.
            let (node, Topic { kind, name }) = (self.handle.node(), &self.inbox.topic);
            let owner = || &node.ports[node.layout.core_of(self.handle.token_of(name))];
            let is_finished = node.ports.iter().all(Port::is_stopped)
                || (*kind == TopicKind::Key && owner().is_stopped())
                || self.is_cut_off();
            self.inbox.queue().waker = Some(context.waker().clone());
            let message = self.try_next();
            if message.is_some() || is_finished {
                return Poll::Ready(message);
            }
            match &mut self.stop_listener {
                // Check again after registering, because the engine may have stopped in between.
                None => self.stop_listener = Some(self.handle.node().core_stopped.listen()),
                Some(stop_listener) => {
                    ready!(Pin::new(stop_listener).poll(context));
                    self.stop_listener = None;
                }
            }
        }
    }
}

impl Stream for Subscription {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Message>> {
        self.poll_message(context)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let subscriber = Subscriber::Listener(self.inbox.clone());
        self.handle.node().pubsub.directory.remove(&self.inbox.topic, &subscriber);
    }
}
