use super::*;
use crate::options::parse_measure;

/// Returns a profile of 100 strings, 99 hashes and one large hash.
fn profile(calls: &[(&str, f64)]) -> WorkloadProfile {
    let sample = |lengths: [Vec<usize>; 2], element_sizes| TypeSample {
        key_sizes: vec![3; 100],
        lengths: lengths.concat(),
        element_sizes,
    };
    let strings = sample([vec![100; 90], vec![5_000; 10]], vec![]);
    let hashes = sample([vec![20; 99], vec![9_000]], vec![30]);
    WorkloadProfile {
        calls: calls.iter().map(|&(name, calls)| (name.to_owned(), calls)).collect(),
        is_live: true,
        client_count: 7,
        key_count: 2_000,
        has_other_databases: false,
        types: [("string".to_owned(), strings), ("hash".to_owned(), hashes)].into(),
    }
}

fn derive(profile: &WorkloadProfile, line: &str) -> Result<DerivedOptions, String> {
    let is_given = |name: &str| line.contains(&format!("--{name} "));
    profile.derive(&parse_measure("in-core", line).workload, &is_given)
}

#[test]
fn sample_becomes_options_and_names_its_gaps() {
    let calls = [("get", 600.0), ("mget", 100.0), ("hset", 295.0), ("geoadd", 5.0), ("exec", 90.0)];
    let derived = derive(&profile(&calls), "").unwrap();
    let expected = "--collection=hash keys=1000 elements=20:99,9000:1 bytes=30 --keys=1000 \
        --key-size=8 --value-size=100:90,5000:10 --command=hset=HSET {hash} {member} {value} \
        --mix=get=700,hset=295 --connections=7 --load";
    assert_eq!(derived.arguments.join(" "), expected);
    let caveats = derived.caveats.join("; ");
    for text in ["omits 0.5 % of the calls (geoadd)", "other commands one", "transactions"] {
        assert!(caveats.contains(text), "{caveats}");
    }
}

#[test]
fn unreproducible_workload_is_refused() {
    for (calls, expected, remedy) in [
        (&[][..], "reports no calls", "--mix get=1"),
        (&[("get", 8.0), ("geoadd", 2.0)], "20 % of the calls (geoadd)", "--command 'geoadd=X'"),
        (&[("zadd", 2.0)], "100 % of the calls (zadd)", "--collection zset"),
    ] {
        let error = derive(&profile(calls), "").unwrap_err();
        assert!(error.contains(expected), "{error}");
        assert_eq!(derive(&profile(calls), remedy).unwrap().caveats, [""; 0]);
    }
    let mut profile = profile(&[("get", 1.0)]);
    profile
        .types
        .insert("json".to_owned(), TypeSample { key_sizes: vec![3; 50], ..TypeSample::default() });
    assert_eq!(derive(&profile, "").unwrap_err(), "cannot reproduce 20 % of the keys (json)");
    profile.types.clear();
    assert!(derive(&profile, "").unwrap_err().contains("no keys"));
}

#[test]
fn large_data_set_is_reduced_with_a_caveat() {
    let derived =
        derive(&WorkloadProfile { key_count: 1 << 22, ..profile(&[("get", 1.0)]) }, "").unwrap();
    assert!(derived.arguments.contains(&"--keys=276026".to_owned()), "{derived:?}");
    assert_eq!(derived.caveats, ["it has 13.2 % of the keys, to stay within 1 GiB"]);
}
