//! Typed values: sessions encoded with serde, and features encoded with rkyv, which can also be
//! read without decoding.
//!
//! ```text
//! cargo run --release -p gridkv --example typed
//! ```

#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::time::Duration;

use gridkv::{Codec, CodecError, Engine, Expiry};
use rkyv::rancor;

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Session {
    visit_count: u32,
}

impl Codec for Session {
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Ok(serde_json::to_writer(out, self)?)
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Features {
    weights: Vec<f64>,
}

impl Codec for Features {
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.extend_from_slice(&rkyv::to_bytes::<rancor::Error>(self)?);
        Ok(())
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(rkyv::from_bytes::<Self, rancor::Error>(bytes)?)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let engine = Engine::builder().storage("memory").ordered_index(true).open()?;
    let store = engine.handle();

    let sessions = store.typed::<u64, Session>("session:");
    let hour = Expiry::After(Duration::from_secs(3_600));
    for id in [7, 3, 7] {
        sessions.update(&id, hour, |it| it.get_or_insert_default().visit_count += 1).await?;
    }
    assert_eq!(sessions.get(&7).await?.map(|it| it.visit_count), Some(2));
    let mut all = sessions.entries();
    while let Some((id, session)) = all.next().await? {
        println!("{id}: {session:?}");
    }

    let features = store.typed::<u64, Features>("features:");
    features.set(&1, &Features { weights: vec![0.5; 100] }).await?;
    let bytes = store.get_ref(features.key(&1)?).await?.ok_or("no features")?;
    let archived = rkyv::access::<ArchivedFeatures, rancor::Error>(&bytes)?;
    println!("sum of weights: {}", archived.weights.iter().map(|it| it.to_native()).sum::<f64>());
    Ok(engine.shutdown()?)
}
