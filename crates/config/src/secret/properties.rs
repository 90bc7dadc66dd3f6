//! Property test: a printed URL never reveals its password. The `urls` fuzz target also calls [`check`].

use super::url::{Printable, has_split_url, printable_urls};

/// Stands for the part of a password that must not be seen.
const SECRET: &str = "Zq9Xw7";

/// Checks that any text can be printed without a panic, and that a password containing the text stays fully hidden.
pub(super) fn check(text: &str) {
    let list = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
    let printable = Printable::new(text);
    printable.is_revealed_by(text);
    has_split_url(&list(text));
    assert!(printable_urls(&list(text)).len() <= list(text).len());

    let encoded: String = text.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let quoted = text.replace('\\', "\\\\").replace('\'', "\\'");
    for url in [
        format!("postgres://app:{SECRET}{encoded}{SECRET}@db.example/shop"),
        format!("postgres://db.example/shop?password={SECRET}{encoded}{SECRET}&sslmode=require"),
        format!("host=db.example password='{SECRET}{quoted}{SECRET}' user=app"),
        // Unescaped, as users often paste it.
        format!("nats://app:{SECRET}{text}{SECRET}@broker.example:4222"),
    ] {
        let printable = Printable::new(&url);
        assert!(!printable.shown.contains(SECRET), "{url:?} is shown as {:?}", printable.shown);
        assert!(printable.is_revealed_by(&url), "{url:?}");
    }
}

#[test]
fn any_text_can_be_printed_and_reveals_no_password_around_it() {
    let parts: Vec<&str> =
        "postgres://|nats://|://|@|:|/|?|&|=|,|'|\\| |\u{a0}|[|]|%|ü|a|5432|host|password".split('|').collect();
    for seed in 0..3_000 {
        let mut random = fastrand::Rng::with_seed(seed);
        check(&(0..seed % 12).map(|_| parts[random.usize(..parts.len())]).collect::<String>());
    }
}
