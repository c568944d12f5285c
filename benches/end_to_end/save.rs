//! Implements `--save`: records a run in `results.md`, and redraws the charts from that file.

use std::{
    env,
    fs::{self, File},
    io::{BufRead, BufReader, ErrorKind},
    path::Path,
    process::{Command, Stdio},
};

use crate::BenchResult;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const RESULTS: &str = "benches/end_to_end/results.md";
const CHARTS: [&str; 2] = ["latency", "pauses"];
/// Starts the first line of each run in the file.
const PROMPT: &str = "$ ";

pub(crate) fn run() -> BenchResult<()> {
    let args: Vec<_> = env::args().skip(1).filter(|a| a != "--save").collect();
    let output = measure(&args)?;
    let run = format!("{PROMPT}{}\n{output}", command_line(&args));

    let path = Path::new(ROOT).join(RESULTS);
    let results = replace_run(&fs::read_to_string(&path)?, &run)?;
    fs::write(&path, results)?;
    eprintln!("\nwrote {RESULTS}");

    CHARTS.into_iter().try_for_each(draw)
}

/// Runs the benchmarks in a child process. Prints their output and returns it.
fn measure(args: &[String]) -> BenchResult<String> {
    let mut child = Command::new(env::current_exe()?)
        .args(args)
        .stdout(Stdio::piped())
        .spawn()?;
    let stdout = child.stdout.take().ok_or("the child has no output")?;

    let mut output = String::new();
    for line in BufReader::new(stdout).lines() {
        let line = line?;
        println!("{line}");
        output.push_str(&line);
        output.push('\n');
    }

    if !child.wait()?.success() {
        return Err("the run failed, so nothing was saved".into());
    }
    Ok(output)
}

/// Returns the command that repeats this run.
fn command_line(args: &[String]) -> String {
    let features = if cfg!(feature = "cli") {
        " --features cli"
    } else {
        ""
    };
    let mut words = vec![format!("cargo bench{features} -- --save")];

    // Cargo appends `--bench` itself.
    for arg in args.iter().filter(|arg| *arg != "--bench") {
        let quote = if arg.contains(' ') { "'" } else { "" };
        words.push(format!("{quote}{arg}{quote}"));
    }
    words.join(" ")
}

/// Puts `run` in place of the earlier run that has the same command, or else its first table, or else at the end.
fn replace_run(results: &str, run: &str) -> BenchResult<String> {
    let title = run.lines().find(|line| line.starts_with("**"));
    let title = title.ok_or("no benchmark matches, so nothing was saved")?;

    let mut runs: Vec<String> = Vec::new();
    for line in results.split_inclusive('\n') {
        match runs.last_mut() {
            Some(last) if !line.starts_with(PROMPT) => last.push_str(line),
            _ => runs.push(line.into()),
        }
    }

    let has_command = |earlier: &String| earlier.lines().next() == run.lines().next();
    let has_table = |earlier: &String| earlier.contains(title);
    let replaced = runs.iter().position(has_command);
    match replaced.or_else(|| runs.iter().position(has_table)) {
        Some(index) => run.clone_into(&mut runs[index]),
        None => runs.push(run.into()),
    }

    let runs: Vec<_> = runs.iter().map(|run| run.trim_end()).collect();
    Ok(runs.join("\n\n") + "\n")
}

fn draw(chart: &str) -> BenchResult<()> {
    let root = Path::new(ROOT);
    let name = format!("src/docs/{chart}.svg");
    let drawn = Command::new("python3")
        .arg(root.join("benches/end_to_end/chart.py"))
        .arg(chart)
        .stdin(File::open(root.join(RESULTS))?)
        .status();

    match drawn {
        Err(e) if e.kind() == ErrorKind::NotFound => {
            eprintln!("skipped: cannot draw {name} (requires python3)");
        }
        Err(e) => return Err(e.into()),
        Ok(status) if status.success() => eprintln!("wrote {name}"),
        Ok(_) => return Err(format!("cannot draw {name}").into()),
    }
    Ok(())
}
