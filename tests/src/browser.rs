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

use crate::{PATIENCE, Result, wait_until};

/// Chromium reads commands from descriptor 3 and answers on 4. It resolves no name, so it reaches
/// nothing but the page; and root cannot have its sandbox.
const START: &str = r#"exec chromium-headless-shell --remote-debugging-pipe --no-sandbox \
    --disable-gpu --disable-background-networking --disable-dev-shm-usage --no-proxy-server \
    --host-resolver-rules='MAP * ~NOTFOUND, EXCLUDE 127.0.0.1' --user-data-dir="$HOME" \
    3<&0 4>&1 </dev/null >"$HOME/log" 2>&1"#;
const ANSWER: Duration = Duration::from_secs(60);

/// A browser with one tab. It ends on drop.
pub struct Browser {
    process: Child,
    commands: ChildStdin,
    messages: Receiver<Value>,
    last_id: u64,
    session: Option<String>,
    /// Exceptions, and what the page's security policy has refused.
    errors: Vec<String>,
    home: TempDir,
}

impl Browser {
    /// Starts one that sees the loopback device of `netns`, in a window of 1100 by 760.
    pub fn start(netns: &Netns) -> Result<Self> {
        let home = TempDir::new();
        let mut command = Command::new("sh");
        command.args(["-c", START]).env("HOME", &*home).env("TMPDIR", &*home).process_group(0);
        let mut process =
            netns.run(|| command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn())??;
        let commands = process.stdin.take().context("no pipe")?;
        let answers = BufReader::new(process.stdout.take().context("no pipe")?);
        let (tell, messages) = channel();
        std::thread::spawn(move || {
            let all = answers.split(0).map_while(|bytes| serde_json::from_slice(&bytes.ok()?).ok());
            all.map(|message| tell.send(message)).all(|sent| sent.is_ok())
        });
        let (last_id, session, errors) = (0, None, Vec::new());
        let mut own = Self { process, commands, messages, last_id, session, errors, home };
        let tab = own.call("Target.createTarget", json!({ "url": "about:blank" }))?;
        let attach = json!({ "targetId": tab["targetId"], "flatten": true });
        own.session =
            own.call("Target.attachToTarget", attach)?["sessionId"].as_str().map(Into::into);
        own.call("Runtime.enable", json!({}))?;
        own.call("Log.enable", json!({}))?;
        own.screen(1100, 760, "light")?;
        Ok(own)
    }

    /// Any command of the protocol.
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
            let mut message = self.messages.recv_timeout(ANSWER).with_context(log)?;
            if message["id"] == self.last_id {
                ensure!(message["error"].is_null(), "{method}: {}", message["error"]);
                return Ok(message["result"].take());
            }
            let refused = message["params"]["entry"]["source"] == "security";
            if refused || message["method"] == "Runtime.exceptionThrown" {
                self.errors.push(message["params"].to_string());
            }
        }
    }

    /// Size of the window, and `light` or `dark`.
    pub fn screen(&mut self, width: u32, height: u32, scheme: &str) -> Result {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size)?;
        let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
        self.call("Emulation.setEmulatedMedia", json!({ "features": features })).map(drop)
    }

    /// Goes to an address.
    pub fn open(&mut self, url: &str) -> Result {
        let result = self.call("Page.navigate", json!({ "url": url }))?;
        ensure!(result["errorText"].is_null(), "{url}: {}", result["errorText"]);
        Ok(())
    }

    /// The value of an expression, or of the promise that it is. Fails once the page has failed.
    pub fn eval(&mut self, expression: &str) -> Result<Value> {
        let params =
            json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let mut result = self.call("Runtime.evaluate", params)?;
        ensure!(self.errors.is_empty(), "errors of the page: {:#?}", self.errors);
        if let Some(thrown) = result.get("exceptionDetails") {
            bail!("{expression}: {}", thrown["exception"]["description"]);
        }
        Ok(result["result"]["value"].take())
    }

    /// The visible text of each element that matches, with single blanks for all white space.
    pub fn texts(&mut self, selector: &str) -> Result<Vec<String>> {
        let all = format!("[...document.querySelectorAll({})]", json!(selector));
        let texts =
            self.eval(&format!(r"{all}.map(e => e.innerText.replace(/\s+/g, ' ').trim())"))?;
        Ok(serde_json::from_value(texts)?)
    }

    /// Waits until one element that matches shows all `parts`; how long that took.
    pub fn wait_text(&mut self, selector: &str, parts: &[&str]) -> Result<Duration> {
        wait_until(&format!("{parts:?} in `{selector}`"), PATIENCE, || {
            if self.texts(selector)?.iter().any(|text| parts.iter().all(|part| text.contains(part)))
            {
                return Ok(true);
            }
            // Reading costs the browser a layout, on processors that the agents need.
            std::thread::sleep(Duration::from_millis(50));
            bail!("the page says: {:?}", self.texts("body")?)
        })
    }

    /// Clicks with the mouse on the first element that matches and has this text.
    pub fn click(&mut self, selector: &str, text: &str) -> Result {
        self.wait_text(selector, &[text])?;
        let middle = self.eval(&format!(
            "{{ const e = [...document.querySelectorAll({})].find(e => e.innerText.includes({}));
                e.scrollIntoView({{ block: 'nearest', inline: 'nearest' }});
                const box = e.getBoundingClientRect();
                [box.x + box.width / 2, box.y + box.height / 2] }}",
            json!(selector),
            json!(text)
        ))?;
        self.click_at(serde_json::from_value(middle)?)
    }

    /// Clicks at a point of the window.
    pub fn click_at(&mut self, at: (f64, f64)) -> Result {
        self.mouse("mousePressed", at)?;
        self.mouse("mouseReleased", at)
    }

    /// `mousePressed`, `mouseMoved` or `mouseReleased`, with the left button.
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

    /// The window as a PNG.
    pub fn picture(&mut self) -> Result<Vec<u8>> {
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
