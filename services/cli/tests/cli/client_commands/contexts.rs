//! Tests that the `context` commands select the same context as all other commands.

use std::process::Output;

use tempfile::TempDir;

use super::{code, command, err, out};

#[test]
fn list_and_show_mean_the_context_that_other_commands_mean() {
    let home = TempDir::new().unwrap();
    let run = |line: &str, set: Option<(&str, &str)>| -> Output {
        let args: Vec<&str> = line.split(' ').collect();
        let output = command(&args).env("XDG_CONFIG_HOME", home.path()).envs(set).output().unwrap();
        assert_eq!(code(&output), 0, "{line}: {}", err(&output));
        output
    };
    for name in ["prod", "lab"] {
        run(&format!("context add {name} --endpoint https://{name}.example:7401"), None);
    }
    assert!(out(&run("context list", None)).contains("* prod"));
    assert!(out(&run("context show", None)).contains("https://prod.example:7401"));
    let lab = Some(("MERIDIAN_CONTEXT", "lab"));
    let listed = run("context list", lab);
    assert!(out(&listed).contains("* lab") && err(&listed).contains("MERIDIAN_CONTEXT"), "{}", out(&listed));
    assert!(out(&run("context show", lab)).contains("https://lab.example:7401"));
    assert!(!out(&run("context list", Some(("MERIDIAN_ENDPOINT", "a:1")))).contains('*'));
}
