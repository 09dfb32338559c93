//! The chart's schema and the agent must agree on the values of the variables that take a keyword.

use std::collections::BTreeSet;

use anyhow::ensure;
use serde_json::{Map, Value, json};
use weft_config::{Config, Flags, MapEnv, VARS, Var};
use weft_tests::Result;
use weft_tests::manifest::path;

use super::{CHART, run_python};

/// Python script that reads one set of values per line, and prints one line with the errors of each.
const LINT: &str = "
import helm_python as helm, sys
for line in sys.stdin.read().splitlines():
    report = helm.lint(sys.argv[1], helm.values_from_yaml(line), strict=True)
    print(ascii(report['errors'] + [one['error'] for one in report['messages'] if one['severity'] > 1]))
";
/// Synonyms, log levels and mistakes, in addition to the keywords of all variables.
const OTHER_WORDS: &str = "true false yes no y n none enable enabled disable disabled error warn \
                           warning info debug trace strict first_packet On OFF First-Packet 2";

fn is_accepted(name: &str, value: &str) -> bool {
    Config::parse(&MapEnv::new([(name, value)]), &Flags::new()).is_ok()
}

/// Returns the names and aliases of the variables that take nothing but keywords.
fn choice_variables() -> Vec<&'static str> {
    let is_choice = |var: &&Var| {
        let takes_items =
            ["shop", "192.0.2.0/24", "egress"].iter().any(|item| is_accepted(var.name, item));
        var.name == "LOG_LEVEL" || var.words.len() > 1 && !takes_items
    };
    let names = VARS.iter().filter(is_choice).flat_map(|var| var.aliases.iter().chain([&var.name]));
    names.copied().collect()
}

/// Sets all of `names` to each value in turn, and returns the errors that Helm reports for each.
fn lint(names: &[&str], values: &[Value]) -> Result<Vec<String>> {
    let line = |value: &Value| {
        let env = Map::from_iter(names.iter().map(|name| ((*name).to_owned(), value.clone())));
        json!({ "env": env }).to_string()
    };
    let input = Vec::from_iter(values.iter().map(line)).join("\n");
    let output = run_python(LINT, &path(CHART), &[], &input)?;
    ensure!(output.lines().count() == values.len(), "{output}");
    Ok(output.lines().map(str::to_owned).collect())
}

#[test]
fn the_schema_refuses_exactly_the_words_that_the_agent_refuses() -> Result {
    let names = choice_variables();
    ensure!(names.len() > 20 && names.contains(&"SERVICE_PROXY"), "{names:?}");
    let keywords = VARS.iter().flat_map(|var| var.words).copied();
    let words = BTreeSet::from_iter(keywords.chain(OTHER_WORDS.split(' ')));
    let mut values = Vec::from_iter(words.into_iter().map(Value::from));
    values.extend([json!(true), json!(false), json!(0), json!(1), json!(2)]);
    for (value, errors) in values.iter().zip(lint(&names, &values)?) {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let wrong = names.iter().filter(|name| {
            let is_refused = [format!("/env/{name}'"), format!("/env/{name}\\'")]
                .iter()
                .any(|location| errors.contains(location));
            is_refused == is_accepted(name, &text)
        });
        let wrong = Vec::from_iter(wrong);
        ensure!(wrong.is_empty(), "values.schema.json is wrong about {value} for {wrong:?}");
    }
    Ok(())
}

#[test]
fn the_schema_leaves_other_spellings_to_the_agent() -> Result {
    let values = [
        json!(" on"),
        json!("'on'"),
        json!("on # since May"),
        json!("\u{feff}on"),
        json!("$(MODE)"),
        json!(["on"]),
        json!(null),
    ];
    for (value, errors) in values.iter().zip(lint(&["SERVICE_PROXY"], &values)?) {
        ensure!(errors == "[]", "{value}: {errors}");
    }
    Ok(())
}
