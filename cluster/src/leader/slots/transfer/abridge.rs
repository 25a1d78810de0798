//! Sends and receives messages without the bytes that their receiver already has (D3, D4).

use crate::leader::abridgment::{ABRIDGED_BYTES_MIN, Abridger};
use crate::leader::slots::outbox::{Address, Sender};
use crate::leader::slots::state::PendingGroup;
use crate::leader::slots::{Host, Request, SlotDriver};
use crate::leader::{Abridgment, Decline, GapSource, Instance, Message};
use crate::model::archive::Packed;
use crate::quorum::View;
use crate::wire::VERSION_ABRIDGED;
use crate::{NodeId, probe};

/// Shorter receipts are not worth the search.
const RECEIPT_BYTES_MIN: usize = 4 << 10;

impl<R: Request> PendingGroup<R> {
    pub(in crate::leader::slots) fn packed_commands(&self) -> &[u8] {
        self.long_command.as_deref().unwrap_or(&self.commands)
    }
}

/// Returns true if `request` is a batch that is long enough to abridge.
#[inline]
pub(in crate::leader::slots) fn is_worthwhile(request: &Message<'_>, view: &View) -> bool {
    let Message::Accept { batch, .. } = request else { return false };
    (batch.records.bytes().len() >= ABRIDGED_BYTES_MIN
        || batch.receipts.bytes().len() >= RECEIPT_BYTES_MIN)
        && view.topology.version >= VERSION_ABRIDGED
}

/// Abridges the first copy of a batch for one replica. `origin` has the group of that replica, if the batch
/// includes one, and the destination of the batch.
#[cold]
pub(in crate::leader::slots) fn batch<'m, 'a, R: Request>(
    accept: &'m Message<'a>,
    origin: Option<(&mut PendingGroup<R>, Instance, Address)>,
    has_previous_batch: bool,
) -> Abridger<'m, 'a> {
    let mut abridger = Abridger::new(accept);
    if has_previous_batch {
        abridger.omit_kept_results();
    }
    if let Some((group, instance, to)) = origin {
        let commands = group.packed_commands();
        let omits_arguments = commands.len() >= ABRIDGED_BYTES_MIN
            && abridger.omit_arguments(group.id, commands, group.run_count);
        group.is_receipt_sent =
            group.has_receipt && !instance.is_shared && group.results.len() >= ABRIDGED_BYTES_MIN;
        // The reply must follow the batch, because it refers to that, or ends the origin's group.
        if omits_arguments || group.is_receipt_sent {
            group.sender.reply_to = to;
        }
    }
    abridger
}

impl<H: Host> SlotDriver<'_, H> {
    /// Returns the index of the group that `node` has in the current batch, if D3 applies to it.
    #[inline]
    pub(in crate::leader::slots) fn group_to_abridge(&self, node: NodeId) -> Option<usize> {
        self.work.groups.iter().take(self.work.executed_count).position(|it| {
            it.sender.node == node
                && it.packed_commands().len() >= ABRIDGED_BYTES_MIN
                && self.view.topology.version >= VERSION_ABRIDGED
        })
    }

    /// Replies to a group whose origin has been sent its receipt (D4).
    #[cold]
    pub(in crate::leader::slots) fn respond_by_receipt(
        &mut self,
        group: &PendingGroup<H::Request>,
        done: &Message<'_>,
    ) {
        let mut abridger = Abridger::new(done);
        abridger.omit_results(group.origin);
        abridger.finish(|message| self.respond(group, message));
    }

    /// Restores a message from the arguments of this core's group and the receipts of its head, and
    /// handles it.
    #[cold]
    pub(in crate::leader::slots) fn on_abridged(
        &mut self,
        sender: Sender,
        id: u64,
        abridgment: Abridgment<'_>,
    ) {
        let (origin, receipts) = (&self.work.origin, self.state.head.batch().receipts);
        let group = origin.group.filter(|it| it.id == abridgment.group);
        let whole = abridgment.expand(|source| match source {
            GapSource::Argument { command, argument } => {
                group.filter(|it| command < it.count)?;
                origin.requests.get(command)?.argument(argument)
            }
            GapSource::Receipt(origin) => {
                receipts.iter().find(|it| it.origin == origin).map(|it| it.results.bytes())
            }
        });
        match whole.as_deref().and_then(|mut it| Message::unpack(&mut it)) {
            Some(
                message @ (Message::Accept { .. } | Message::Piece { .. } | Message::Done { .. }),
            ) => {
                probe!(true, "a replica restores an abridged message");
                self.receive(sender, id, &message);
            }
            _ if abridgment.is_request => self.send(sender.reply_to, id, &Message::ValuesMissing),
            // The origin asks for the receipt (F3). A part has another ID, and is pulled again as if it was lost.
            _ => self.on_declined(sender.node, id, Decline::Redirect(sender.node), true),
        }
    }
}
