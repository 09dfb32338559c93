//! The start of the commands that a lab prints for pasting.

/// How the user who started this lab runs `agent lab` again.
pub(crate) struct Launcher {
    /// `sudo` and a space, or nothing.
    pub(crate) sudo: &'static str,
    /// The path of this program, quoted for a shell. It may be relative.
    pub(crate) program: String,
    /// `--name` with its value and a space, or nothing.
    name_option: String,
}

impl Launcher {
    pub(crate) fn new(program: &str, needs_sudo: bool, lab_name: Option<&str>) -> Self {
        Self {
            sudo: if needs_sudo { "sudo " } else { "" },
            program: shell_quote(program),
            name_option: lab_name.map_or_default(|name| format!("--name {name} ")),
        }
    }

    /// Repeats how this process was started.
    pub(crate) fn of_this_process(lab_name: Option<&str>) -> Self {
        let program = std::env::args_os().next().unwrap_or_else(|| "agent".into());
        let needs_sudo = std::env::var_os("SUDO_UID").is_some_and(|user| user != "0");
        Self::new(&program.to_string_lossy(), needs_sudo, lab_name)
    }

    /// Returns the command line that passes `arguments` to `agent lab`.
    pub(crate) fn command(&self, arguments: &str) -> String {
        format!("{}{} lab {}{arguments}", self.sudo, self.program, self.name_option)
    }
}

/// Quotes `text` as one word of a shell command, unless it needs no quotes.
pub(crate) fn shell_quote(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte);
    match !text.is_empty() && text.bytes().all(is_plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_repeat_sudo_the_path_and_the_name() {
        let short = Launcher::new("target/agent", false, None);
        assert_eq!(short.command("n1 status"), "target/agent lab n1 status");
        let long = Launcher::new("/home/o'neil/my weft/agent", true, Some("x"));
        assert_eq!(
            long.command("power-on"),
            r"sudo '/home/o'\''neil/my weft/agent' lab --name x power-on"
        );
    }
}
