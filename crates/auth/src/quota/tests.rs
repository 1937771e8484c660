//! Tests of quota accounting.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::account::QuotaAccount;
use super::limits::{BrokerCapacity, Quota, QuotaConfig, QuotaLimits, Tenancy};
use super::table::{MAX_IDLE_ACCOUNTS, QuotaTable};
use crate::{ANONYMOUS_PRINCIPAL, GrantSet, Principal};

const CAPACITY: BrokerCapacity = BrokerCapacity { connections: 100, waiting_readers: 100 };

/// A table that limits `quota`, except for the principal `ops`.
fn table(quota: Quota, limit: u64) -> QuotaTable {
    let limits = |limit| QuotaLimits::default().with(quota, Some(limit));
    let table = QuotaTable::default();
    table
        .configure(QuotaConfig { limits: limits(limit), principals: [("ops".to_owned(), limits(0))].into() }, CAPACITY);
    table
}

fn account(table: &QuotaTable, name: &str, client: &str, now: Instant) -> QuotaAccount {
    let principal = Principal::new(name, GrantSet::all(), None);
    table.account(&principal, client.parse().ok(), Tenancy::Shared, now).expect("an account")
}

#[test]
fn usage_is_counted_by_principal_or_by_anonymous_network() {
    let table = table(Quota::Connections, 1);
    let connect = |name, client| account(&table, name, client, Instant::now()).acquire(Quota::Connections).ok();
    let mut held = Vec::new();
    for (name, client, is_admitted) in [
        ("ann", "10.0.0.1", true),
        ("ann", "10.0.0.2", false),
        ("ops", "10.0.0.1", true),
        ("ops", "10.0.0.1", true),
        (ANONYMOUS_PRINCIPAL, "10.0.0.1", true),
        (ANONYMOUS_PRINCIPAL, "::ffff:10.0.0.1", false),
        (ANONYMOUS_PRINCIPAL, "2001:db8::1", true),
        (ANONYMOUS_PRINCIPAL, "2001:db8::2", false),
        (ANONYMOUS_PRINCIPAL, "2001:db8:0:1::1", true),
    ] {
        let permit = connect(name, client);
        assert_eq!(permit.is_some(), is_admitted, "{name} at {client}");
        held.extend(permit);
    }
    assert_eq!(table.exceeded_total(Quota::Connections), 3);
    drop(held);
    assert!(connect("ann", "10.0.0.2").is_some());
}

#[test]
fn defaults_depend_on_who_shares_the_broker() {
    let (table, principal) = (QuotaTable::default(), Principal::new("ann", GrantSet::all(), None));
    table.configure(QuotaConfig::default(), CAPACITY);
    let limited = |tenancy| {
        let account = table.account(&principal, None, tenancy, Instant::now())?;
        Some(Quota::ALL.into_iter().filter_map(|quota| account.limit(quota)).collect::<Vec<_>>())
    };
    assert_eq!(limited(Tenancy::NoPolicy), None);
    assert_eq!(limited(Tenancy::SinglePrincipal), Some(vec![10_000]));
    assert_eq!(limited(Tenancy::Shared), Some(vec![75, 50, 4_096, 1_000, 10_000, 1_000_000]));
}

#[test]
fn a_feed_counts_until_its_last_subscription_ends() {
    let account = account(&table(Quota::Feeds, 1), "ann", "", Instant::now());
    let (first, second) = (account.acquire_feed("a").expect("admitted"), account.acquire_feed("a").expect("shared"));
    drop(first);
    assert!(account.acquire_feed("b").is_err());
    drop(second);
    assert!(account.acquire_feed("b").is_ok());
}

#[test]
fn a_rate_allows_one_period_at_once_and_then_requires_a_pause() {
    let start = Instant::now();
    let account = account(&table(Quota::PublishRows, 10), "ann", "", start);
    let at = |seconds| start + Duration::from_secs(seconds);
    let pause_s = |seconds| account.check_rates(&Quota::ALL, at(seconds)).err().map(|it| it.retry_after.as_secs());
    account.charge(Quota::PublishRows, 10, at(100));
    assert_eq!(pause_s(100), None);
    account.charge(Quota::PublishRows, 30, at(100));
    assert_eq!([100, 102, 103].map(pause_s), [Some(3), Some(1), None]);
}

#[test]
fn the_table_is_bounded_and_keeps_the_accounts_in_use() {
    let (table, now) = (table(Quota::PublishRows, 1), Instant::now());
    let _permit = account(&table, "ann", "", now).acquire(Quota::Connections).expect("admitted");
    account(&table, "etl", "", now).charge(Quota::PublishRows, 100, now);
    let visit = |clients: usize, rows| {
        for number in 0..clients as u32 {
            let client = IpAddr::from(number.to_be_bytes()).to_string();
            account(&table, ANONYMOUS_PRINCIPAL, &client, now).charge(Quota::PublishRows, rows, now);
            assert!(table.accounts() <= MAX_IDLE_ACCOUNTS + 1);
        }
    };
    visit(10_000, 0);
    assert!(table.accounts() < 2_000);
    assert!(account(&table, "etl", "", now).check_rates(&[Quota::PublishRows], now).is_err());
    visit(3 * MAX_IDLE_ACCOUNTS, 100);
    assert_eq!(account(&table, "ann", "", now).permits(Quota::Connections), 1);
}
