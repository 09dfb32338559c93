//! Headless Chromium in a network namespace, driven by the DevTools protocol over a pipe.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_testkit::TempDir;

use crate::{Result, WAIT_TIMEOUT, wait_until};

/// Shell command that starts Chromium, which reads commands from fd 3 and responds on fd 4. Name
/// resolution is disabled, so Chromium can reach only the web UI. The sandbox is disabled because
/// it does not work as root.
const LAUNCH_COMMAND: &str = r#"exec chromium-headless-shell --remote-debugging-pipe --no-sandbox \
    --disable-gpu --disable-background-networking --disable-dev-shm-usage --no-proxy-server \
    --host-resolver-rules='MAP * ~NOTFOUND, EXCLUDE 127.0.0.1' --user-data-dir="$HOME" \
    3<&0 4>&1 </dev/null >"$HOME/log" 2>&1"#;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Scrolls to an element and returns its middle. Until `aim.listeners` is aborted, mouse events on
/// other elements are discarded. `aim.clicked` tells whether the element has received a click.
const AIM_JS: &str = "(selector, text) => {
    const element = [...document.querySelectorAll(selector)].find(e => e.innerText.includes(text));
    element.scrollIntoView({ block: 'nearest', inline: 'nearest' });
    window.aim = { clicked: false, listeners: new AbortController() };
    const filter = (event) => {
        if (!element.contains(event.target)) {
            event.preventDefault();
            event.stopImmediatePropagation();
        } else if (event.type === 'click') {
            aim.clicked = true;
            aim.listeners.abort();
        }
    };
    for (const type of ['mousedown', 'click']) {
        addEventListener(type, filter, { capture: true, signal: aim.listeners.signal });
    }
    const box = element.getBoundingClientRect();
    return [box.x + box.width / 2, box.y + box.height / 2];
}";

/// A browser with one tab. The process is killed on drop.
pub struct Browser {
    process: Child,
    commands: ChildStdin,
    messages: Receiver<Value>,
    last_id: u64,
    session: Option<String>,
    /// JavaScript exceptions and Content Security Policy violations.
    errors: Vec<String>,
    home: TempDir,
}

impl Browser {
    /// Starts a browser in `netns` with a window of 1100 by 760 pixels.
    pub fn start(netns: &Netns) -> Result<Self> {
        // Chromium aborts all requests when an address appears, such as a link-local one after DAD.
        wait_until("the end of duplicate address detection", WAIT_TIMEOUT, || {
            let arguments = ["-6", "address", "show", "tentative", "-dadfailed"];
            Ok(netns.run(|| Command::new("ip").args(arguments).output())??.stdout.is_empty())
        })?;
        let home = TempDir::new();
        let mut command = Command::new("sh");
        command
            .args(["-c", LAUNCH_COMMAND])
            .env("HOME", &*home)
            .env("TMPDIR", &*home)
            .process_group(0);
        let mut process =
            netns.run(|| command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn())??;
        let commands = process.stdin.take().context("no pipe")?;
        let responses = BufReader::new(process.stdout.take().context("no pipe")?);
        let (sender, messages) = channel();
        std::thread::spawn(move || {
            let all =
                responses.split(0).map_while(|bytes| serde_json::from_slice(&bytes.ok()?).ok());
            all.map(|message| sender.send(message)).all(|sent| sent.is_ok())
        });
        let (last_id, session, errors) = (0, None, Vec::new());
        let mut browser = Self { process, commands, messages, last_id, session, errors, home };
        let tab = browser.call("Target.createTarget", json!({ "url": "about:blank" }))?;
        let attach = json!({ "targetId": tab["targetId"], "flatten": true });
        browser.session =
            browser.call("Target.attachToTarget", attach)?["sessionId"].as_str().map(Into::into);
        browser.call("Runtime.enable", json!({}))?;
        browser.call("Log.enable", json!({}))?;
        browser.set_screen(1100, 760, "light")?;
        Ok(browser)
    }

    /// Sends a DevTools protocol command and returns its result.
    pub fn call(&mut self, method: &str, params: Value) -> Result<Value> {
        self.last_id += 1;
        let mut command = json!({ "id": self.last_id, "method": method });
        command["params"] = params;
        if let Some(session) = &self.session {
            command["sessionId"] = json!(session);
        }
        let log = || std::fs::read_to_string(self.home.join("log")).unwrap_or_default();
        self.commands.write_all(format!("{command}\0").as_bytes()).with_context(log)?;
        loop {
            let mut message = self.messages.recv_timeout(RESPONSE_TIMEOUT).with_context(log)?;
            if message["id"] == self.last_id {
                ensure!(message["error"].is_null(), "{method}: {}", message["error"]);
                return Ok(message["result"].take());
            }
            let csp_violation = message["params"]["entry"]["source"] == "security";
            if csp_violation || message["method"] == "Runtime.exceptionThrown" {
                self.errors.push(message["params"].to_string());
            }
        }
    }

    /// Sets the window size and the color scheme (`light` or `dark`).
    pub fn set_screen(&mut self, width: u32, height: u32, scheme: &str) -> Result {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size)?;
        let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
        self.call("Emulation.setEmulatedMedia", json!({ "features": features })).map(drop)
    }

    /// Navigates to `url`.
    pub fn open(&mut self, url: &str) -> Result {
        let result = self.call("Page.navigate", json!({ "url": url }))?;
        ensure!(result["errorText"].is_null(), "{url}: {}", result["errorText"]);
        Ok(())
    }

    /// Evaluates a JavaScript expression, awaiting it if it is a promise. Fails if the page has
    /// reported any error so far.
    pub fn eval(&mut self, expression: &str) -> Result<Value> {
        let params =
            json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let mut result = self.call("Runtime.evaluate", params)?;
        ensure!(self.errors.is_empty(), "the page reported errors: {:#?}", self.errors);
        if let Some(thrown) = result.get("exceptionDetails") {
            bail!("{expression}: {}", thrown["exception"]["description"]);
        }
        Ok(result["result"]["value"].take())
    }

    /// Returns the visible text of each matching element, with whitespace collapsed to single
    /// spaces.
    pub fn texts(&mut self, selector: &str) -> Result<Vec<String>> {
        let all = format!("[...document.querySelectorAll({})]", json!(selector));
        let texts =
            self.eval(&format!(r"{all}.map(e => e.innerText.replace(/\s+/g, ' ').trim())"))?;
        Ok(serde_json::from_value(texts)?)
    }

    /// Waits until a matching element contains all `parts`. Returns the time waited.
    pub fn wait_text(&mut self, selector: &str, parts: &[&str]) -> Result<Duration> {
        wait_until(&format!("{parts:?} in `{selector}`"), WAIT_TIMEOUT, || {
            if self.texts(selector)?.iter().any(|text| parts.iter().all(|part| text.contains(part)))
            {
                return Ok(true);
            }
            // Reading the text forces a layout, which takes CPU time from the agents.
            std::thread::sleep(Duration::from_millis(50));
            bail!("text of {}: {:?}", self.eval("location.href")?, self.texts("body")?)
        })
    }

    /// Clicks the first matching element that contains `text`, exactly once. An update can move the
    /// element before the mouse button is released, for example when the header wraps. A click that
    /// misses is discarded before the web UI handles it, and is repeated at the new position.
    pub fn click(&mut self, selector: &str, text: &str) -> Result {
        self.wait_text(selector, &[text])?;
        wait_until(&format!("a click on {text:?} in `{selector}`"), WAIT_TIMEOUT, || {
            let middle = self.eval(&format!("({AIM_JS})({}, {})", json!(selector), json!(text)))?;
            self.click_at(serde_json::from_value(middle)?)?;
            Ok(self.eval("aim.listeners.abort(), aim.clicked")? == true)
        })
        .map(drop)
    }

    /// Clicks at the given window coordinates.
    pub fn click_at(&mut self, at: (f64, f64)) -> Result {
        self.mouse("mousePressed", at)?;
        self.mouse("mouseReleased", at)
    }

    /// Sends a left-button mouse event: `mousePressed`, `mouseMoved` or `mouseReleased`.
    pub fn mouse(&mut self, kind: &str, (x, y): (f64, f64)) -> Result {
        let event = json!({ "type": kind, "x": x, "y": y, "button": "left", "clickCount": 1 });
        self.call("Input.dispatchMouseEvent", event).map(drop)
    }

    /// Presses a key, by its name in `KeyboardEvent.key`.
    pub fn press(&mut self, key: &str) -> Result {
        let (code, text) = match key {
            "Tab" => (9, ""),
            "Enter" => (13, "\r"),
            _ => (0, if key.len() == 1 { key } else { "" }),
        };
        for kind in ["keyDown", "keyUp"] {
            let event =
                json!({ "type": kind, "key": key, "windowsVirtualKeyCode": code, "text": text });
            self.call("Input.dispatchKeyEvent", event)?;
        }
        Ok(())
    }

    /// Types into the search field.
    pub fn search(&mut self, text: &str) -> Result {
        self.click("input", "")?;
        self.call("Input.insertText", json!({ "text": text })).map(drop)
    }

    /// Returns a PNG screenshot of the window.
    pub fn screenshot(&mut self) -> Result<Vec<u8>> {
        self.eval("new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")?;
        let base64 = self.call("Page.captureScreenshot", json!({}))?["data"].take();
        Ok(serde_json::from_value(
            self.eval(&format!("[...atob({base64})].map(c => c.charCodeAt())"))?,
        )?)
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.process.id().cast_signed()), Signal::SIGKILL);
        let _ = self.process.wait();
    }
}
