//! Feeds a follower slots from an independent encoder, written after docs/internals/replication.md. This pins the
//! format, and lets arbitrary content pass authentication and reach the parsers.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::{Just, ProptestConfig, Strategy, any};
use proptest::{prop_oneof, proptest};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use streamcast_replication::{LogPosition, RecordContent, ReplicationError};

use crate::protocol::{read_all, slot_name};
use crate::stores::{Backend, Result, identity, open};
use crate::world::World;

const KEY: [u8; 32] = [9; 32];
const TRANSACTIONS: u8 = 1;
const CLAIM: u8 = 3;

#[derive(Debug, Clone)]
struct Slot {
    kind: u8,
    flags: u8,
    payload: Vec<u8>,
    /// A byte of the header to overwrite before sealing.
    patch: Option<(usize, u8)>,
}

fn slot(kind: u8, flags: u8, payload: &[u8]) -> Slot {
    Slot { kind, flags, payload: payload.to_vec(), patch: None }
}

fn field(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u64).to_le_bytes(), bytes].concat()
}

/// Reads a log that consists of a claim and `slots`, and returns the records after the claim.
fn read_log(slots: &[Slot]) -> Result<Vec<RecordContent>> {
    let world = World::new(1);
    let group = world.run(open(&world, Backend::Bucket, None))?;
    world.state().servers.objects.insert(format!("keys/{:020}", 1), Bytes::from_static(&KEY));
    let claim = slot(CLAIM, 0, &[vec![0; 8], field(b"a"), field(b"a:8765")].concat());
    let (mut previous, mut log_bytes) = (vec![0; 32], 0_u64);
    for (number, slot) in (1_u64..).zip([&claim].into_iter().chain(slots)) {
        let (one, nonce) = (1_u64.to_le_bytes(), [number as u8; 12]);
        let fields: [&[u8]; 10] = [
            b"SCRL",
            &[1, slot.kind, slot.flags],
            &group.id().into_bytes(),
            &number.to_le_bytes(),
            &one,
            &previous,
            &one,
            &log_bytes.to_le_bytes(),
            &[0; 8],
            &nonce,
        ];
        let (mut header, mut sealed) = (fields.concat(), slot.payload.clone());
        if let Some((index, byte)) = slot.patch {
            header[index] = byte;
        }
        let key = if slot.kind == TRANSACTIONS { KEY } else { [0; 32] };
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).expect("key"));
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(&header), &mut sealed)
            .expect("seal");
        let envelope = [header, sealed].concat();
        previous = digest(&SHA256, &envelope).as_ref().to_vec();
        log_bytes += envelope.len() as u64;
        world.state().servers.objects.insert(slot_name(number), envelope.into());
    }
    let mut records =
        world.run(async { read_all(&mut group.follow(LogPosition::START, identity("b")).await?).await })?;
    assert_eq!(records.remove(0), RecordContent::Claim(identity("a")));
    Ok(records)
}

#[test]
fn the_documented_format_is_read() {
    let compressed = zstd::bulk::compress(&[field(b"one"), field(b"two")].concat(), 1).unwrap();
    let slots = [slot(1, 3, &compressed[..5]), slot(1, 2, &compressed[5..]), slot(2, 0, b""), slot(4, 0, &field(b"b"))];
    let expected = [
        RecordContent::Transactions(vec!["one".into(), "two".into()]),
        RecordContent::Heartbeat,
        RecordContent::Release { successor: Some("b".to_owned()) },
    ];
    assert_eq!(read_log(&slots).unwrap(), expected);
}

#[test]
fn authentic_slots_with_invalid_content_are_refused() {
    let patched = |index| Slot { patch: Some((index, 77)), ..slot(2, 0, b"") };
    for (slots, expected) in [
        (vec![slot(99, 0, b"")], "unknown record kind"),
        (vec![slot(8, 0, b"")], "not a log record"),
        (vec![slot(2, 4, b"")], "unknown format version"),
        (vec![patched(4)], "unknown format version"),
        (vec![patched(7)], "written by another group"),
        (vec![patched(23)], "written for another slot"),
        (vec![patched(31)], "out of sequence"),
        (vec![slot(1, 1, b""), slot(2, 0, b"")], "out of sequence"),
        (vec![slot(1, 2, b"plain")], "invalid zstd data"),
        (vec![slot(1, 0, &[255; 8])], "truncated"),
        (vec![slot(2, 0, b"x")], "trailing bytes"),
    ] {
        let outcome = read_log(&slots);
        assert!(matches!(outcome, Err(ReplicationError::Corrupt { reason, .. }) if reason == expected), "{outcome:?}");
    }
}

fn arbitrary_slot() -> impl Strategy<Value = Slot> {
    let bytes = || vec(any::<u8>(), 0..20);
    let payload = vec(prop_oneof![3 => bytes().prop_map(|it| field(&it)), 1 => bytes()], 0..3);
    let patch = proptest::option::weighted(0.2, (0..107_usize, any::<u8>()));
    (prop_oneof![Just(TRANSACTIONS), 0..10_u8], prop_oneof![Just(0), 0..4_u8], payload, patch)
        .prop_map(|(kind, flags, payload, patch)| Slot { kind, flags, payload: payload.concat(), patch })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_slots_give_records_or_a_permanent_error(slots in vec(arbitrary_slot(), 1..4)) {
        match read_log(&slots) {
            Ok(records) => assert!(records.len() <= slots.len()),
            Err(error) => assert!(matches!(error, ReplicationError::Corrupt { .. } | ReplicationError::Diverged { .. })),
        }
    }
}
