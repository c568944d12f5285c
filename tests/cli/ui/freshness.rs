//! A page never looks more current than it is, and works on a phone.

use super::{Dashboard, browser::Browser};
use crate::support::*;

const LETTERS: &str = "?topic=lost&consumer=billing&list=dead-letters";

/// Returns a condition that the visible badges of the header start with the text.
fn badge_starts_with(text: &str) -> String {
    format!(
        "[...document.querySelectorAll('header .badge')].filter(e => e.checkVisibility()) \
         .map(e => e.innerText).join().startsWith({text:?})"
    )
}

/// Starting Chromium is slow, so the checks share one browser.
#[test]
fn pages_say_how_current_they_are() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let server = with_dead_letters(20);
    let ui = Dashboard::start(&server);
    ui.wait_for("", "billing");

    browser.emulate(400, "light");
    for query in ["?topic=lost", "?topic=lost&list=messages", "", LETTERS] {
        browser.open(&ui.url(query));
        let small = "[...document.querySelectorAll('a, button')].filter(e => e.checkVisibility()) \
                     .filter(e => Math.min(e.offsetWidth, e.offsetHeight) < 24).map(e => e.outerHTML).join()";
        assert_eq!(browser.eval(small), "", "{query}");
    }

    browser.wait_for_text("The content below does not update");
    browser.wait_for(&badge_starts_with("read "));
    browser.eval("Object.defineProperty(document, 'hidden', { value: true, configurable: true })");
    browser.wait_for(&badge_starts_with("paused"));

    browser.open(&ui.url("?topic=lost"));
    browser.wait_for(&badge_starts_with("live"));
    browser.eval("getSelection().selectAllChildren(document.body)");
    query(&server, "XADD re:s:{lost}:0 * b 1 t T");
    browser.wait_for(&badge_starts_with("paused by selection"));
    browser.eval("getSelection().empty()");
    browser.wait_for(&badge_starts_with("live"));
    browser.wait_for_text("Messages 21");

    browser.eval("Object.defineProperty(document, 'hidden', { value: true, configurable: true })");
    browser.wait_for(&badge_starts_with("paused"));

    browser.open(&ui.url(LETTERS));
    browser.eval("scrollTo(0, 1500)");
    let is_in_view = |selector: &str| {
        format!("scrollY > 1000 && !!document.elementFromPoint(200, 70).closest({selector:?})")
    };
    server.kill();
    browser.wait_for(&is_in_view("#outage"));
    drop(ui);
    browser.wait_for(&is_in_view(".if-unreachable"));
}
