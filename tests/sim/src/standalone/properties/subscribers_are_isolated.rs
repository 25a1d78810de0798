//! A subscriber receives the messages of each publishing core in order and without gaps. A
//! bystander is never disconnected, and its messages are not delayed by slow or stalled
//! subscribers.

use crate::standalone::fanout::Subscriber;

/// Maximum number of rounds that a bystander waits for a message. The only allowed delay is the CPU
/// time for its core's backlog.
pub(in crate::standalone) const DELAY_ROUNDS_MAX: usize = 40;

/// Consumes the complete messages that a subscriber has read by `round`.
pub(in crate::standalone) fn subscribers_are_isolated(subscriber: &mut Subscriber, round: usize) {
    let Subscriber { expected, received, is_bystander, disconnect, .. } = subscriber;
    let mut rest = &received[..];
    while let Some(queue) =
        expected.iter_mut().find(|queue| queue.front().is_some_and(|it| rest.starts_with(&it.1)))
    {
        let (_, frames) = queue.pop_front().expect("the queue is not empty");
        rest = &rest[frames.len()..];
    }
    let mut next = expected.iter().filter_map(|queue| queue.front());
    assert!(
        rest.is_empty() || next.clone().any(|(_, frames)| frames.starts_with(rest)),
        "a subscriber received a message that is corrupt, out of order or after a gap"
    );
    if *is_bystander {
        assert!(disconnect.is_none(), "a bystander is disconnected: {disconnect:?}");
        let is_timely = next.all(|(published, _)| round <= published + DELAY_ROUNDS_MAX);
        assert!(is_timely, "a bystander's message was delayed too long");
    }
    received.drain(..received.len() - rest.len());
}
