//! Messages that are well formed, but wrong.

use gridkv_cluster::model::archive::{List, Packed};
use gridkv_cluster::wire::message::{Message as Outer, ReplyKind};

use super::*;

/// Changes one byte of the envelope in `body`, unless that makes it undecodable.
fn corrupt(body: &mut [u8], rng: &mut Rng) -> Option<()> {
    let envelope = match message::read(body).next()?.ok()? {
        Outer::PeerRequest(request, record) if request.kind == PeerRequestKind::Slots => {
            record.value?
        }
        Outer::Reply(reply, record) if reply.kind == ReplyKind::Slots => record?.value?,
        _ => return None,
    };
    let (start, mut changed) = (envelope.as_ptr().addr() - body.as_ptr().addr(), envelope.to_vec());
    let byte = &mut changed[rng.usize(..envelope.len())];
    *byte = [0, 0xff, byte.wrapping_add(1), byte.wrapping_sub(1), rng.u8(..17)][rng.usize(..5)];
    List::<gridkv_cluster::leader::SlotMessage<'_>>::read(&changed)?;
    body[start..][..changed.len()].copy_from_slice(&changed);
    Some(())
}

#[test]
#[ignore = "slow"]
fn wrong_messages_cause_no_panic() {
    gridkv_cluster::probe::allow_forged_messages();
    let mut count = 0;
    for seed in 0..500 {
        let (mut cluster, mut rng) = (Cluster::new(seed), Rng::with_seed(seed));
        cluster.workload.ignores_results = true;
        for _ in 0..1_000 {
            let node = rng.usize(..cluster.node_count());
            match rng.u8(..30) {
                0..4 => cluster.start_operation(node),
                4 => cluster.suspect_peer(node),
                5 => cluster.heal(node),
                6..12 => {
                    count += rng
                        .choice(cluster.lanes.values_mut())
                        .and_then(|lane| corrupt(&mut lane[0].1, &mut rng))
                        .iter()
                        .len();
                }
                _ => {}
            }
            cluster.step();
        }
    }
    assert!(count > 10_000, "{count}");
}
