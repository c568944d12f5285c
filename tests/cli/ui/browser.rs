//! Controls headless Chromium through the `DevTools` protocol on a pipe.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, Command, Stdio},
    thread,
};

use crossbeam_channel::{Receiver, unbounded};
use serde_json::{Value, json};

use crate::{
    harness::not_installed,
    support::{TIMEOUT, eventually},
};

pub(super) struct Browser {
    child: Child,
    messages: Receiver<Value>,
    session: Option<Value>,
    /// Script errors, failed requests and violations of the content security policy.
    pub(super) errors: Vec<Value>,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Returns `None` if Chromium is not installed, except in CI.
    pub(super) fn start() -> Option<Self> {
        if Command::new("chromium").arg("--version").output().is_err() {
            not_installed("chromium");
            return None;
        }

        let profile = tempfile::tempdir().unwrap();

        // Chromium reads commands from descriptor 3 and replies on 4. Its sandbox cannot run as root.
        // The disabled features would render its own interface, and set up a new frame for each page.
        let script = "exec chromium --headless --no-sandbox --disable-gpu --disable-dev-shm-usage \
                      --no-proxy-server --remote-debugging-pipe --user-data-dir=\"$0\" \
                      --no-startup-window --disable-extensions --disable-background-networking \
                      --disable-component-update --disable-software-rasterizer \
                      --disable-features=BackForwardCache,RenderDocument,SpareRendererForSitePerProcess,\
                      PreloadTopChromeWebUI,WebUIOmniboxPopup,WebUIOmniboxAimPopup,InitialWebUI \
                      3<&0 4>&1 >/dev/null 2>&1";
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(profile.path());

        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (sender, messages) = unbounded();
        let replies = BufReader::new(child.stdout.take().unwrap())
            .split(0)
            .map_while(Result::ok);
        let forward = move || {
            for reply in replies {
                let sent = sender.send(serde_json::from_slice(&reply).unwrap());
                if sent.is_err() {
                    break;
                }
            }
        };
        thread::Builder::new().spawn(forward).unwrap();

        let mut browser = Self {
            child,
            messages,
            session: None,
            errors: Vec::new(),
            _profile: profile,
        };
        let mut target = browser.call("Target.createTarget", &json!({ "url": "about:blank" }));
        target["flatten"] = true.into();
        browser.session = Some(browser.call("Target.attachToTarget", &target)["sessionId"].take());
        for method in ["Log.enable", "Runtime.enable"] {
            browser.call(method, &json!({}));
        }
        Some(browser)
    }

    fn call(&mut self, method: &str, params: &Value) -> Value {
        let mut request = json!({ "id": 1, "method": method, "params": params });
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }

        write!(self.child.stdin.as_mut().unwrap(), "{request}\0").unwrap();
        loop {
            let mut message = self.messages.recv_timeout(2 * TIMEOUT).expect(method);
            match message["method"].as_str() {
                None => return message["result"].take(),
                Some("Log.entryAdded" | "Runtime.exceptionThrown") => self.errors.push(message),
                Some(_) => {}
            }
        }
    }

    pub(super) fn eval(&mut self, script: &str) -> Value {
        let params = json!({ "expression": script, "returnByValue": true });
        self.call("Runtime.evaluate", &params)["result"]["value"].take()
    }

    #[track_caller]
    pub(super) fn wait_for(&mut self, condition: &str) {
        let is_met = eventually(TIMEOUT, || self.eval(condition) == true);
        assert!(
            is_met,
            "{condition}: {}",
            self.eval("document.body.innerText")
        );
    }

    pub(super) fn open(&mut self, url: &str) {
        self.eval("window.isPrevious = true");
        self.call("Page.navigate", &json!({ "url": url }));
        self.wait_for("!window.isPrevious && document.readyState == 'complete'");
    }

    /// Presses Tab or Enter.
    pub(super) fn press(&mut self, key: &str) {
        let (code, text) = if key == "Tab" { (9, "") } else { (13, "\r") };
        for kind in ["keyDown", "keyUp"] {
            let event =
                json!({ "type": kind, "key": key, "windowsVirtualKeyCode": code, "text": text });
            self.call("Input.dispatchKeyEvent", &event);
        }
    }

    /// Presses Tab until an element that matches the CSS selector has the focus.
    #[track_caller]
    pub(super) fn tab_to(&mut self, selector: &str) {
        let has_focus = format!("document.activeElement.matches({selector:?})");
        let is_reached = (0..200).any(|_| {
            self.press("Tab");
            self.eval(&has_focus) == true
        });
        assert!(
            is_reached,
            "{selector}: {}",
            self.eval("document.body.innerText")
        );
    }

    /// Follows a link with the keyboard.
    #[track_caller]
    pub(super) fn follow(&mut self, selector: &str) {
        self.tab_to(selector);
        self.eval("window.isPrevious = true");
        self.press("Enter");
        self.wait_for("!window.isPrevious && document.readyState == 'complete'");
    }

    pub(super) fn type_text(&mut self, text: &str) {
        self.call("Input.insertText", &json!({ "text": text }));
    }

    /// Presses a copy button with the keyboard, and returns the text that a paste inserts.
    #[track_caller]
    pub(super) fn copy(&mut self, selector: &str) -> String {
        self.tab_to(selector);
        self.press("Enter");
        self.wait_for("document.activeElement.hasAttribute('data-copied')");

        self.eval("(window.field = document.body.appendChild(document.createElement('textarea'))).focus()");
        self.call(
            "Input.dispatchKeyEvent",
            &json!({ "type": "keyDown", "commands": ["paste"] }),
        );
        self.wait_for("field.value != ''");
        self.eval("field.remove(); field.value")
            .as_str()
            .unwrap()
            .into()
    }

    /// Waits until the page shows the text.
    #[track_caller]
    pub(super) fn wait_for_text(&mut self, text: &str) {
        self.wait_for(&format!(
            "document.body.innerText.includes({})",
            json!(text)
        ));
    }

    pub(super) fn emulate(&mut self, width: u32, scheme: &str) {
        let size =
            json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", &size);
        let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.call("Emulation.setEmulatedMedia", &media);
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Chromium and its child processes exit when the pipe closes.
        drop(self.child.stdin.take());
        eventually(TIMEOUT, || !matches!(self.child.try_wait(), Ok(None)));
        let _ = self.child.kill();
    }
}
