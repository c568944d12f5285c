//! An operator's jobs in a browser, done with the keyboard.

use std::time::Duration;

use streamlane::testing::{Direction, Fault, PrivateServer, Relay};

use super::{Dashboard, TOKEN, browser::Browser, items::paste, lists::fill};
use crate::support::*;

const DEAD_LETTER_LIST: &str = "?topic=lost&consumer=billing&list=dead-letters";
const ROWS: &str = "document.querySelectorAll('#view article').length";

/// Starting Chromium is slow, so the jobs share one browser.
#[test]
fn operator_jobs_work_in_a_browser() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    browser.emulate(1400, "light");

    let server = with_dead_letters(3);
    run(
        &server,
        &["topics", "create", "orders", "--partitions", "32"],
    )
    .stdout(0);
    fill(&server, 3, 25_000);
    let ui = Dashboard::start(&server);
    ui.wait_for("", "orders");

    search_continues_by_itself(&mut browser, &ui);
    copied_command_replays(&mut browser, &ui, &server);
    focus_and_selection_survive_updates(&mut browser, &ui, &server);
    assert!(browser.errors.is_empty(), "{:?}", browser.errors);

    problem_offers_a_replay_and_labels_a_preview(&mut browser, &ui, &server);
    error_pages_link_back(&mut browser, &ui);
    lists_report_outages(&mut browser, &ui, &server);
}

#[test]
fn search_continues_although_a_step_takes_long() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let server = server();
    let create = ["topics", "create", "orders", "--partitions", "48"];
    run(&server, &create).stdout(0);
    (0..48).for_each(|partition| fill(&server, partition, 3));

    let relay = Relay::to(&server).unwrap();
    let args = ["ui", "--listen", "127.0.0.1:0", "--url", &relay.url()];
    let ui = Dashboard::spawn(&mut program(&args));
    ui.wait_for("", "orders");
    browser.open(&ui.url("?topic=orders&list=messages&find=other"));
    browser.tab_to("#progress a");
    let found = browser.eval(ROWS);

    // The next step has two round trips for each partition.
    relay.fault(Direction::Replies, Fault::Delay(Duration::from_millis(100)));
    browser.eval("window.steps = 0; const original = load; load = (url, ...rest) => { steps += url.includes('find='); return original(url, ...rest) }");
    browser.press("Enter");
    browser.wait_for(&format!("{ROWS} > {found}"));
    assert_eq!(browser.eval("steps"), 1);
}

fn search_continues_by_itself(browser: &mut Browser, ui: &Dashboard) {
    let search = |browser: &mut Browser, key: &str| {
        browser.open(&ui.url("?topic=orders"));
        browser.follow(".tabs a[href*=messages]");
        browser.wait_for_text("25000-0");
        browser.tab_to("input[name=find]");
        browser.type_text(key);
        browser.follow("form button");
    };

    // A frequent key pauses the search after each page.
    search(browser, "other");
    browser.wait_for_text("Searched 20 of 25,000 messages, back to 24980-0");
    browser.tab_to("#progress a");
    browser.press("Enter");
    browser.wait_for_text("Searched 40 of 25,000 messages");
    browser.wait_for(&format!(
        "{ROWS} == 40 && document.activeElement.innerText == 'Continue the search'"
    ));

    search(browser, "oldest");
    browser.wait_for_text("Searched to the end: 25,000 messages");
    browser.wait_for_text("1 found");
    browser.follow("a.item");
    browser.wait_for_text("Correlation ID");
    assert_eq!(browser.eval("document.title"), "Message 1-0 · streamlane");
}

fn copied_command_replays(browser: &mut Browser, ui: &Dashboard, server: &PrivateServer) {
    browser.open(&ui.url(DEAD_LETTER_LIST));
    let output = paste(server, &browser.copy("article button"));
    assert!(output.starts_with("replayed 1,"), "{output}");

    // The count is updated, and the rows stay.
    browser.wait_for_text("2 (+1 replayed)");
    assert_eq!(browser.eval(ROWS), 3);

    // Browsers have no clipboard API on an unencrypted remote site.
    browser.follow("article:last-of-type a.item");
    browser.wait_for_text("no such\taccount");
    browser.eval("Object.defineProperty(navigator, 'clipboard', {})");
    let oldest = ids(server, DEAD_LETTERS).remove(0);
    assert!(
        browser
            .copy(".copyable button")
            .ends_with(&format!("replay lost billing {oldest}"))
    );

    for width in [400, 1400] {
        browser.emulate(width, "light");
        let overflows = "[...document.querySelectorAll('html, .card')].some(e => e.scrollWidth > e.clientWidth)";
        assert_eq!(browser.eval(overflows), false, "{width}");
    }
}

fn problem_offers_a_replay_and_labels_a_preview(
    browser: &mut Browser,
    ui: &Dashboard,
    server: &PrivateServer,
) {
    let status = run(server, &["status", "lost"]).out;
    assert!(status.contains(" --all --unreplayed --dry-run"), "{status}");

    browser.open(&ui.url("?topic=lost&consumer=billing"));
    let line = browser.copy(".problem.warning .copyable:last-child button");
    let output = paste(server, &line);
    assert!(output.starts_with("replayed 2,"), "{output}");
    browser.wait_for_text("0 (+3 replayed)");

    query(server, "XGROUP CREATE re:s:{orders}:3 python 0");
    browser.open(&ui.url("?topic=orders"));
    browser.wait_for_text("consumers delete orders python --dry-run");
    browser.wait_for_text("Preview, which changes nothing:");
}

fn focus_and_selection_survive_updates(
    browser: &mut Browser,
    ui: &Dashboard,
    server: &PrivateServer,
) {
    let state = "[document.activeElement === window.focused, getSelection().toString()].join()";
    browser.open(&ui.url(""));

    // Each row has the element to focus, the text to select, and a new topic whose rows come before them.
    for (focus, text, topic) in [
        ("#problems button", "#problems .command", "a"),
        (
            "#topics a[href$=orders]",
            "#topics tr:last-child td:last-child",
            "b",
        ),
    ] {
        browser.tab_to(focus);
        browser.eval(&format!(
            "window.focused = document.activeElement; getSelection().selectAllChildren(document.querySelector({text:?}))"
        ));
        let before = browser.eval(state);
        assert!(before.as_str().unwrap().len() > "true,".len(), "{before}");

        // This changes the selected number, and adds a problem, a consumer and a topic.
        query(server, "XADD re:s:{orders}:0 * b 1 t T");
        let streams = seed_topic(server, topic, 1, 1);
        let consumer = streams.consumer(topic).name("late").handler(|_| Ok(()));
        drop(consumer.start().unwrap());
        browser.wait_for(&format!(
            "!!document.querySelector('#problems a[href^=\"?topic={topic}&\"]')"
        ));
        assert_eq!(browser.eval(state), before);
    }

    // Rows also change places, as those of consumers do when their state changes.
    let before = browser.eval(state);
    let reverse = "const old = document.querySelector('#topics tbody'), fresh = old.cloneNode(true); \
                   fresh.append(...[...fresh.rows].reverse()); patch(old, fresh); \
                   [...old.rows].map(row => row.cells[0].textContent).join()";
    assert_eq!(browser.eval(reverse), "orders,lost,b,a,Topic");
    assert_eq!(browser.eval(state), before);

    browser.eval("getSelection().empty()");
    browser.wait_for_text("25,002");
}

fn error_pages_link_back(browser: &mut Browser, ui: &Dashboard) {
    for (query, target) in [
        ("?nonsense", "?"),
        ("?topic=missing", "?"),
        (
            "?topic=lost&list=delayed&id=gone",
            "?topic=lost&list=delayed",
        ),
    ] {
        browser.open(&ui.url(&format!("ops/{query}")));
        browser.follow("#error a");
        assert_eq!(
            browser.eval("location.href"),
            ui.url(&format!("ops/{target}"))
        );
    }
}

fn lists_report_outages(browser: &mut Browser, ui: &Dashboard, server: &PrivateServer) {
    let has_banner =
        "document.body.innerText.includes('Cannot read from Redis: the server is not replying')";
    browser.open(&ui.url(DEAD_LETTER_LIST));
    server.pause().unwrap();
    browser.wait_for(&format!("{has_banner} && {ROWS} == 3"));
    server.resume().unwrap();
    browser.wait_for(&format!(
        "!document.querySelector('#outage') && {ROWS} == 3"
    ));

    // The first response has the banner, and the search starts when Redis replies again.
    server.pause().unwrap();
    browser.open(&ui.url("?topic=orders&list=messages&find=oldest"));
    assert_eq!(browser.eval(has_banner), true);
    server.resume().unwrap();
    browser.wait_for_text("Searched to the end: 25,002 messages");

    server.kill();
    browser.wait_for_text("Cannot read from Redis");
    for query in [
        DEAD_LETTER_LIST,
        "?topic=orders&partition=3&list=messages&id=2-0",
    ] {
        browser.open(&ui.url(query));
        let text = browser.eval("document.body.innerText").to_string();
        assert!(
            text.contains("Cannot read from Redis") && text.contains("No data yet"),
            "{text}"
        );
    }
}

#[test]
fn links_have_no_token_and_a_new_token_is_reported() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let server = with_dead_letters(1);
    let start = |address: &str, token: &str| {
        let mut command = program_for(&server, &["ui", "--listen", address]);
        Dashboard::spawn(command.env("STREAMLANE_UI_TOKEN", token))
    };
    let ui = start("127.0.0.1:0", TOKEN);
    let address = ui.address.clone();
    let login = |token: &str| {
        format!(
            "http://me:{}@{address}/ops/{DEAD_LETTER_LIST}",
            token.replace(':', "%3A")
        )
    };

    browser.open(&login(TOKEN));
    browser.wait_for_text("no such");
    browser.follow("a.item");
    let id = ids(&server, DEAD_LETTERS).remove(0);
    assert_eq!(
        browser.copy("[data-link]"),
        ui.url(&format!("ops/{DEAD_LETTER_LIST}&id={id}"))
    );

    drop(ui);
    browser.wait_for_text("The dashboard server is unreachable");
    let token = "another-secret-token";
    let _ui = start(&address, token);
    browser.wait_for_text("The token is no longer valid");
    assert_eq!(
        browser.eval("document.body.innerText.includes('unreachable')"),
        false
    );

    browser.open(&login(token));
    browser.wait_for_text("no such");
}
