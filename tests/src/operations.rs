//! A check of all typed operations, for any way of calling them.

/// Runs each operation on `$store`, and leaves no key behind. `$finish` turns what an operation has
/// returned into its result.
#[macro_export]
macro_rules! check_operations {
    ($store:expr, |$reply:ident| $finish:expr) => {
        $crate::check_operations!(@[$] $store, $reply, $finish)
    };
    (@[$d:tt] $store:expr, $reply:ident, $finish:expr) => {{
        use gridkv::End::{Back, Front};
        macro_rules! run {
            ($d($d method:ident($d($d arg:expr),*)).+) => {
                match ($store) $d(.$d method($d($d arg),*))+ {
                    $reply => $finish,
                }
            };
        }
        macro_rules! check {
            ($d($d method:ident($d($d arg:expr),*)).+, $d expected:expr) => {
                assert_eq!(run!($d($d method($d($d arg),*)).+), Ok($d expected), "{}", stringify!($d($d method)+))
            };
        }
        let list = |text: &str| Vec::from_iter(text.split_whitespace().map(Vec::from));
        check!(increment("{t}n", 2), 2);
        check!(append("{t}n", "0"), 2);
        check!(expire("{t}n", gridkv::Expiry::Never), true);
        check!(get_and_expire("{t}n", gridkv::Expiry::Never), Some(b"20".to_vec()));
        check!(take("{t}n"), Some(b"20".to_vec()));

        check!(hash("{t}h").set_all([("a", "1"), ("b", "2"), ("c", "3")]), 3);
        check!(hash("{t}h").set("a", "4"), false);
        check!(hash("{t}h").set_if_absent("a", "5"), false);
        check!(hash("{t}h").set_if_absent("d", [0; 9_000]), true);
        check!(hash("{t}h").increment("a", 1), 5);
        check!(hash("{t}h").len(), 4);
        check!(hash("{t}h").is_empty(), false);
        check!(hash("{t}h").delete("d"), true);
        check!(hash("{t}h").delete_all(["c", "x"]), 1);
        check!(hash("{t}h").contains("c"), false);
        check!(hash("{t}h").get("b"), Some(b"2".to_vec()));
        check!(hash("{t}h").get_many(["x", "a"]), vec![None, Some(b"5".to_vec())]);
        let fields = gridkv::collections::FieldMap::from([("a".into(), "5".into()), ("b".into(), "2".into())]);
        check!(hash("{t}h").all(), fields.clone());
        check!(hash("{t}h").scan(0, 9), (fields, 0));
        check!(delete("{t}h"), true);

        check!(list("{t}l").push_all(Back, ["b", "c", "b", "d", "e", "f"]), 6);
        check!(list("{t}l").push(Front, "a"), 7);
        check!(list("{t}l").range(1..=2), list("b c"));
        check!(list("{t}l").range_rev(..2), list("f e"));
        check!(list("{t}l").range(7..), list(""));
        check!(list("{t}l").remove(Back, "b", 1), 1);
        check!(list("{t}l").set(1, "x"), true);
        check!(list("{t}l").set(6, "x"), false);
        check!(list("{t}l").remove_range(2..3), 1);
        check!(list("{t}l").trim(1..4), 2);
        check!(list("{t}l").move_to(Back, "{t}l", Front), Some(b"e".to_vec()));
        check!(list("{t}l").move_to(Back, "{t}m", Front), Some(b"d".to_vec()));
        check!(list("{t}l").get(1), Some(b"x".to_vec()));
        check!(list("{t}l").get(u64::MAX), None);
        check!(list("{t}l").pop(Front), Some(b"e".to_vec()));
        check!(list("{t}m").trim(9..), 1);

        check!(unordered_set("{t}s").insert_all(["a", "b", "c", "a"]), 3);
        check!(unordered_set("{t}s").insert("a"), false);
        check!(unordered_set("{t}s").remove_all(["c", "x"]), 1);
        check!(unordered_set("{t}s").move_to("b", "{t}u"), true);
        check!(unordered_set("{t}s").move_to("b", "{t}u"), false);
        assert_eq!(run!(unordered_set("{t}s").move_to("a", "{t}l")), Err(gridkv::Error::WrongType));
        check!(unordered_set("{t}s").all(), list("a"));
        check!(unordered_set("{t}s").scan(0, 9), (list("a"), 0));
        check!(unordered_set("{t}s").remove("a"), true);
        check!(unordered_set("{t}u").contains("b"), true);
        check!(delete("{t}u"), true);
        check!(list("{t}l").len(), 1);
        check!(delete("{t}l"), true);

        let scored = |scores: &[u8]| Vec::from_iter(scores.iter().map(|it| (vec![b'0' + it], f64::from(*it))));
        check!(sorted_set("{t}z").insert_all(scored(&[1, 2, 3, 4, 5, 6])), 6);
        assert!(run!(sorted_set("{t}z").insert_all([("7", 7.0), ("8", f64::NAN)])).is_err());
        check!(sorted_set("{t}z").insert("7", 6.5), true);
        check!(sorted_set("{t}z").increment("7", 0.5), 7.0);
        check!(sorted_set("{t}z").score("2"), Some(2.0));
        check!(sorted_set("{t}z").rank_and_score("2"), Some((1, 2.0)));
        check!(sorted_set("{t}z").rank_and_score_rev("2"), Some((5, 2.0)));
        check!(sorted_set("{t}z").range(5..), scored(&[6, 7]));
        check!(sorted_set("{t}z").range_rev(1..3), scored(&[6, 5]));
        check!(sorted_set("{t}z").range_by_score(2.0..4.0, 9), scored(&[2, 3]));
        check!(sorted_set("{t}z").range_by_score_rev(..=4.0, 2), scored(&[4, 3]));
        check!(sorted_set("{t}z").count_by_score((std::ops::Bound::Excluded(5.0), std::ops::Bound::Unbounded)), 2);
        check!(sorted_set("{t}z").remove_by_score(5.0..2.0), 0);
        check!(sorted_set("{t}z").remove_by_score(3.0..=3.0), 1);
        check!(sorted_set("{t}z").remove_range_rev(5..), 1);
        check!(sorted_set("{t}z").remove_range(..1), 1);
        check!(sorted_set("{t}z").pop(Back), scored(&[7]).pop());
        check!(sorted_set("{t}z").remove("4"), true);
        check!(sorted_set("{t}z").remove_all(["5", "6", "1"]), 2);
        check!(sorted_set("{t}z").is_empty(), true);

        check!(stream("{t}x").create_group("all", Front), true);
        let mut ids = Vec::new();
        for value in ["1", "2", "3", "4"] {
            ids.push(run!(stream("{t}x").add([("f", value)])).unwrap());
        }
        let ids_of = |entries: Result<Vec<gridkv::collections::StreamEntry>, gridkv::Error>| Vec::from_iter(entries.unwrap().iter().map(|it| it.id));
        check!(stream("{t}x").create_group("new", Back), true);
        check!(stream("{t}x").read_group("new", "a", 9), vec![]);
        check!(stream("{t}x").delete_group("new"), true);
        assert_eq!(ids_of(run!(stream("{t}x").range(ids[1]..ids[3], 9))), ids[1..3]);
        assert_eq!(ids_of(run!(stream("{t}x").range_rev(.., 1))), ids[3..]);
        assert_eq!(ids_of(run!(stream("{t}x").read(ids[2], 9))), ids[3..]);
        assert_eq!(ids_of(run!(stream("{t}x").read_group("all", "a", 3))), ids[..3]);
        check!(stream("{t}x").acknowledge("all", [ids[0], ids[3]]), 1);
        check!(stream("{t}x").delete([ids[1]]), 1);
        check!(stream("{t}x").claim_idle("all", "b", std::time::Duration::MAX, 9), vec![]);
        assert_eq!(ids_of(run!(stream("{t}x").claim_idle("all", "b", Default::default(), 9))), ids[2..3]);
        let pending = run!(stream("{t}x").pending("all", .., 9)).unwrap();
        let pending = Vec::from_iter(pending.iter().map(|it| (it.id, &it.consumer[..], it.delivery_count)));
        assert_eq!(pending, [(ids[2], &b"b"[..], 2)]);
        check!(stream("{t}x").trim_before(ids[2]), 1);
        check!(stream("{t}x").trim(1), 1);
        check!(stream("{t}x").len(), 1);
        check!(delete("{t}x"), true);

        assert!(run!(queue("{t}q").push("job")).is_ok());
        assert_eq!(run!(queue("{t}q").counts()).map(|it| it.total), Ok(1));
        check!(delete("{t}q"), true);
    }};
}
