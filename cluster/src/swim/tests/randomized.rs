//! Property tests that feed corrupted packets to a single state machine.

use proptest::prelude::*;

use super::*;

fn observable_state(swim: &Swim) -> (Vec<SwimMember>, u32, Option<Instant>) {
    (swim.members().copied().collect(), swim.local_health(), swim.poll_timeout())
}

proptest! {
    #[test]
    fn invalid_packet_changes_nothing(bytes: Vec<u8>) {
        let mut swim = new_swim(Config::lan());
        hear_gossip(&mut swim, START, member(2, State::Alive, 0), &[]);
        let before = observable_state(&swim);
        prop_assert_eq!(datagram(&mut swim, START, &bytes), []);
        prop_assert_eq!(exchange(&mut swim, START, &bytes), []);
        prop_assert_eq!(observable_state(&swim), before);
        prop_assert_eq!(swim.stats().bad_packet_count, 2);
    }

    #[test]
    fn arbitrary_packet_never_panics(
        kind in 0_u8..9,
        claims in prop::collection::vec((1_u64..6, 0_u8..4, 0_u32..3, 999_u64..1_002), 0..20),
        damage: prop::sample::Index,
        byte: u8,
    ) {
        let mut swim = new_swim(Config::lan());
        let states = [State::Alive, State::Suspect, State::Dead, State::Left];
        let mut now = START;
        for chunk in claims.chunks(4) {
            let claims: Vec<SwimMember> = chunk
                .iter()
                .map(|&(id, state, incarnation, run)| {
                    SwimMember { run, ..member(id, states[usize::from(state)], incarnation) }
                })
                .collect();
            let mut bytes = packet(member(2, State::Alive, 0), Body::Gossip, &claims);
            bytes[1] = kind;
            datagram(&mut swim, now, &bytes);
            exchange(&mut swim, now, &bytes);
            let at = damage.index(bytes.len());
            bytes[at] = byte;
            datagram(&mut swim, now, &bytes);
            now = swim.poll_timeout().map_or(now, |it| it.max(now));
            timeout(&mut swim, now);
        }
    }
}
