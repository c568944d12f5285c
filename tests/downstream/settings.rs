//! `Settings` as a field of an application's configuration, with the common configuration crates.

use std::{env, process::Command, time::Duration};

use figment::providers::{Env, Format, Toml};
use serde::Deserialize;
use streamlane::{
    Settings,
    config::{Delivery, StartFrom},
};

#[derive(Deserialize, Debug)]
struct App {
    streamlane: Settings,
}

const FILE: &str = r#"
port = 8080

[streamlane]
url = "redis://:hunter2@localhost"

[streamlane.topics.orders]
partitions = 8
max_backlog_bytes = "1GiB"

[streamlane.consumers.billing]
topic = "orders"
delivery = "work_queue"
start_from = 1970-01-02T00:00:00Z

[streamlane.buffered_publishers.orders]
linger = "5ms"
"#;

const VARIABLES: [(&str, &str); 4] = [
    ("APP__STREAMLANE__TOPICS__ORDERS__MAX_LEN", "2000000"),
    ("APP__STREAMLANE__CONSUMERS__BILLING__FILTER", "Placed,Paid"),
    (
        "APP__STREAMLANE__CONSUMERS__BILLING__COMMIT_INTERVAL",
        "250ms",
    ),
    (
        "APP__STREAMLANE__BUFFERED_PUBLISHERS__ORDERS__DROP_OLDEST",
        "true",
    ),
];

type Load = fn(&str) -> Result<App, String>;

fn with_toml(file: &str) -> Result<App, String> {
    toml::from_str(file).map_err(|e| e.to_string())
}

fn with_config(file: &str) -> Result<App, String> {
    let config = config::Config::builder()
        .add_source(config::File::from_str(file, config::FileFormat::Toml))
        .add_source(config::Environment::with_prefix("APP").separator("__"))
        .build();
    config
        .and_then(config::Config::try_deserialize)
        .map_err(|e| e.to_string())
}

fn with_figment(file: &str) -> Result<App, String> {
    let figment =
        figment::Figment::from(Toml::string(file)).merge(Env::prefixed("APP__").split("__"));
    figment.extract().map_err(|e| e.to_string())
}

#[test]
fn file_is_loaded_and_all_errors_are_reported() {
    for load in [with_toml as Load, with_config, with_figment] {
        let s = load(FILE).unwrap().streamlane;
        s.check().unwrap();
        assert_eq!(s.topic("orders").partitions, Some(8));
        assert_eq!(s.topic("orders").max_backlog_bytes, Some(1 << 30));
        assert_eq!(s.consumers[0].delivery, Delivery::WorkQueue);
        let day = std::time::UNIX_EPOCH + Duration::from_hours(24);
        assert_eq!(s.consumers[0].start_from, Some(StartFrom::Timestamp(day)));
        assert_eq!(
            s.buffered_publishers["orders"].linger,
            Some(Duration::from_millis(5))
        );

        let e = load(&FILE.replace("url", "ur").replace("5ms", "5")).unwrap_err();
        assert!(e.contains("ur: unknown key; did you mean url?"), "{e}");
        assert!(
            e.contains("buffered_publishers.orders.linger: \"5\" is not allowed"),
            "{e}"
        );
        assert!(!e.contains("hunter2"), "{e}");
    }

    let e = toml::from_str::<Settings>("ur = 'redis://:hunter2@h'").unwrap_err();
    assert!(!e.to_string().contains("hunter2"), "{e}");
}

/// Runs a test in a process that has the `variables`.
fn run_again(name: &str, variables: &[(&str, &str)]) {
    let mut test = Command::new(env::current_exe().unwrap());
    let output = test.arg(name).envs(variables.iter().copied()).output();
    let report = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(report.contains("ok. 1 passed"), "{report}");
}

#[test]
fn only_figment_needs_quotes_around_digits_in_a_variable() {
    const NAME: &str = "APP__STREAMLANE__PASSWORD";
    let Ok(value) = env::var(NAME) else {
        for value in [
            "007",
            "1.10",
            "true",
            r#""007""#,
            r#""1.10""#,
            r#""secret""#,
        ] {
            run_again("only_figment_needs_quotes", &[(NAME, value)]);
        }
        return;
    };

    let password = |load: Load| load(FILE).map(|app| app.streamlane.password.unwrap());
    assert_eq!(password(with_config).unwrap().reveal(), value);
    if value.starts_with('"') {
        assert_eq!(
            password(with_figment).unwrap().reveal(),
            value.trim_matches('"')
        );
    } else {
        let e = password(with_figment).unwrap_err();
        assert!(e.contains(r#"for figment, '"007"'"#), "{e}");
    }
}

#[test]
fn environment_overrides_the_file() {
    if env::var_os(VARIABLES[0].0).is_none() {
        run_again("environment_overrides_the_file", &VARIABLES);
        return;
    }

    for load in [with_config as Load, with_figment] {
        let s = load(FILE).unwrap().streamlane;
        s.check().unwrap();
        let topic = s.topic("orders");
        assert_eq!(
            (topic.partitions, topic.max_len),
            (Some(8), Some(2_000_000))
        );
        assert_eq!(s.consumers[0].filter, ["Placed", "Paid"]);
        assert_eq!(s.consumers[0].commit_interval, Duration::from_millis(250));
        assert!(s.buffered_publishers["orders"].drop_oldest);

        // The overlay is in lower case, so it misses the table.
        let e = load(&FILE.replace("topics.orders", "topics.Orders")).unwrap_err();
        assert!(e.contains("is spelled differently"), "{e}");
    }
}
