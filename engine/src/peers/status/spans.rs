//! Exports traced operations to the log and to an OTLP collector. See
//! [`gridkv_core::replication::traces`].
//!
//! ```text
//!   set done  operation=5f3a12c90001 key="user:1" took=812us                   on the coordinator
//!   write answered by b  operation=5f3a12c90001 key="user:1" took=790us        on the coordinator
//!   write served for a  operation=5f3a12c90001 key="user:1" took=655us         on replica b
//! ```

use gridkv_cluster::NodeId;
use gridkv_cluster::model::token::database::KeyLabel;
use gridkv_core::replication::traces::{Span, SpanPart};

use crate::peers::host::PeerHost;

const TARGET: &str = "gridkv::trace";

impl PeerHost {
    /// Logs one span of a traced operation.
    pub(crate) fn log_span(&self, span: &Span) {
        let state = self.replication().and_then(|replication| replication.state());
        let peer = |node: Option<NodeId>| -> &str {
            let member = state.zip(node).and_then(|(state, node)| state.topology.by_node(node));
            member.map_or("a former member", |member| &member.name)
        };
        let links = self.cluster().map(|cluster| &cluster.links);
        let Span { name, duration, .. } = span;
        let outcome = span.outcome.name();
        let KeyLabel { database, name: key } = KeyLabel::of(&span.key);
        let database = Some(database.index()).filter(|it| *it > 0);
        let description = match span.part {
            SpanPart::Operation(_) => format!("{name} {outcome}"),
            SpanPart::ReplicaRequest(_, to) => format!("{name} {outcome} by {}", peer(Some(to))),
            SpanPart::Served(_, link) => {
                format!("{name} served for {}", peer(links.and_then(|links| links.node_of(link))))
            }
            SpanPart::Forwarded(_, node) => {
                format!("{name} forwarded to {}, {outcome}", peer(Some(node)))
            }
        };
        let operation = format_args!("{:012x}", span.operation.0);
        tracing::info!(target: TARGET, %operation, %key, database, took = ?duration, "{description}");
        if let Some(collector) = self.state().node.extension::<crate::telemetry::otlp::Collector>()
        {
            let age = self.state().time().at.saturating_since(span.started_at);
            let local = state.and_then(|state| state.local).unwrap_or(NodeId(0));
            collector.send(span, age, local);
        }
    }
}
