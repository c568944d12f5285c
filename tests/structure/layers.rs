//! Architecture rules: layer order, no import cycles, and one module per internal type.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    process::Command,
};

use crate::source_tree::{ItemPath, SourceTree, library};

/// The library's top-level modules. Each may import only the modules before it.
const LAYERS: &[&str] = &[
    "error",
    "base",
    "wire",
    "config",
    "net",
    "metrics",
    "background",
    "message",
    "trace",
    "handler",
    "topic",
    "health",
    "server",
    "client",
    "publisher",
    "state",
    "request",
    "idempotency",
    "event_sourcing",
    "consumer",
    "admin",
    "streams",
    "testing",
    "fuzzing",
    "guide",
    "__private",
];

/// Async runtimes and their building blocks.
const ASYNC_CRATES: [&str; 11] = [
    "tokio",
    "async-std",
    "smol",
    "futures-executor",
    "futures-util",
    "futures-core",
    "async-io",
    "async-executor",
    "mio",
    "polling",
    "glommio",
];

#[test]
fn modules_import_only_lower_layers() {
    let library = library();
    assert!(sibling_imports(library).len() > 200, "imports were missed");
    assert_none(&layer_violations(library, LAYERS));
}

#[test]
fn architecture_page_lists_the_layers_in_order() {
    let page = include_str!("../../.github/ARCHITECTURE.md");
    let section = page
        .split("\n## ")
        .find(|section| section.starts_with("Module map"))
        .unwrap();
    let mut modules: Vec<_> = section
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next())
        .collect();
    modules.extend(["guide", "__private"]);
    assert_eq!(modules, LAYERS);
}

#[test]
fn sibling_modules_have_no_import_cycles() {
    assert_none(&check_all_crates(cyclic_imports));
}

#[test]
fn internal_types_have_methods_only_in_their_own_module() {
    assert_none(&check_all_crates(misplaced_impls));
}

/// Beside a busy thread, a yield costs a time slice. These locks and channels yield before they sleep.
#[test]
fn library_uses_no_wait_that_yields() {
    // The buffered queue never blocks on its channels. The others block only during a start or a stop.
    const WITH_CHANNELS: [&str; 3] = [
        "publisher::buffered",
        "background::task_pool",
        "consumer::supervisor",
    ];

    let mut violations = Vec::new();
    for (name, module) in &library().modules {
        let name = name.join("::");
        for (path, line) in &module.references {
            let yields = match path[0].as_str() {
                "parking_lot" => name != "base::lock",
                "crossbeam_channel" => !WITH_CHANNELS.iter().any(|m| name.starts_with(m)),
                _ => path.iter().any(|segment| segment == "yield_now"),
            };
            if yields && !name.starts_with("testing") {
                violations.push(format!(
                    "{}:{line}: {}",
                    module.file.display(),
                    path.join("::")
                ));
            }
        }
    }

    assert_none(&violations);
}

/// The other checks do not follow names through a glob import.
/// `base::thread` requires a role, and runs the application's hook.
#[test]
fn only_one_module_spawns_threads() {
    let library = library();
    let mut violations = Vec::new();
    for (name, module) in &library.modules {
        let name = name.join("::");
        if name == "base::thread" || name.starts_with("testing") {
            continue;
        }

        for (path, line) in &module.references {
            let path = path.join("::");
            let bypasses_hook = match path.trim_start_matches("std::") {
                "thread::spawn" | "thread::Builder" | "thread::Builder::new" => true,
                "thread::scope" => module.items.iter().all(|item| item.name != "spawn_scoped"),
                _ => false,
            };
            if bypasses_hook {
                violations.push(format!("{}:{line}: {path}", module.file.display()));
            }
        }
    }

    assert_none(&violations);
}

#[test]
fn modules_are_not_glob_imported() {
    assert_none(&check_all_crates(glob_imports));
    let tree = SourceTree::parse("mod a { enum E {} use E::*; } use a::*;");
    assert_eq!(glob_imports(&tree), ["lib.rs:1: glob import a::*"]);
}

#[test]
fn default_features_have_no_async_runtime() {
    let cargo = env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let tree = Command::new(cargo)
        .args(["tree", "-e", "normal", "--offline", "--prefix", "none"])
        .output()
        .unwrap();
    let out = tree.stdout;
    let err = tree.stderr;
    assert!(tree.status.success(), "{}", String::from_utf8_lossy(&err));

    let out = String::from_utf8(out).unwrap();
    let names: BTreeSet<&str> = out.lines().filter_map(|l| l.split(' ').next()).collect();
    assert!(
        names.contains("streamlane") && names.contains("redis"),
        "{names:?}"
    );

    for runtime in ASYNC_CRATES {
        assert!(!names.contains(runtime), "{runtime} is in the default tree");
    }
}

#[test]
fn layer_check_reports_upward_imports_and_unlisted_modules() {
    let tree = SourceTree::parse("mod a { use crate::b::B; } mod b { struct B; }");
    assert_none(&layer_violations(&tree, &["b", "a"]));
    assert_eq!(
        layer_violations(&tree, &["a", "b"]),
        ["upward import: a -> b (lib.rs: B)"]
    );
    assert_eq!(layer_violations(&tree, &["a"]), ["b is not in LAYERS"]);
}

/// Returns a crate in which `outer::b` imports `outer::a`, and `outer::a` contains `code`.
fn fixture(code: &str) -> SourceTree {
    SourceTree::parse(&format!(
        "pub use outer::b::Public;
        pub(crate) use outer::Renamed;
        mod outer {{
            pub(crate) use b::B as Renamed;
            mod a {{ struct A; {code} }}
            mod b {{ use super::a::A; pub struct B; pub struct Public; impl B {{}} }}
            mod c {{ use super::b::B; struct C; }}
        }}"
    ))
}

#[test]
fn cycle_check_reports_every_form_of_import() {
    for code in [
        "use super::b::B;",
        "use crate::{outer::{b::{self as other}}};",
        "use super::Renamed;",
        "use crate::Renamed;",
        "use crate::outer; fn f() { outer::Renamed::new(); }",
        "fn f<'a>(_: &'a str) { g('\"', super::b::B, '\"'); }",
        "mod inner { use super::super::b::B; }",
        "macro_rules! m { () => { $crate::Renamed }; }",
        "#[cfg(test)] mod tests {} use super::b::B;",
        "struct S { #[cfg(test)] x: u8, y: super::b::B }",
        "#[cfg(not(test))] use super::b::B;",
        "macro_rules! m { () => { use $crate::{outer::b::B}; }; }",
        "fn f() { #[cfg(test)] let x = 1; m!(x, [super::b::B]); }",
        "fn f(_: Vec<super::b::B>) {}",
    ] {
        assert_eq!(cyclic_imports(&fixture(code)).len(), 2, "{code}");
    }

    assert_eq!(
        cyclic_imports(&fixture("use super::c::C;")),
        [
            "cycle in crate::outer: a -> c (lib.rs: C)",
            "cycle in crate::outer: b -> a (lib.rs: A)",
            "cycle in crate::outer: c -> b (lib.rs: B)",
        ]
    );
}

#[test]
fn cycle_check_ignores_comments_strings_tests_and_other_crates() {
    for code in [
        "/// [`super::b::B`]\n /* super::b::B */ struct S;",
        r##"const S: [&str; 2] = ["\" super::b::B", r#"" super::b::B"#];"##,
        "#[cfg(test)] mod tests { use crate::Renamed; }",
        "fn f() { #[cfg(test)] super::b::B::new(); S { #[cfg(test)] x: super::b::B }; }",
        "impl A { #[cfg(all(test, unix))] fn f() { m!(super::b::B); } }",
        "pub(in crate::outer::b) struct S;",
        "use b::B;",
    ] {
        assert_none(&cyclic_imports(&fixture(code)));
    }
}

#[test]
fn impl_check_reports_only_inherent_impls_of_internal_types() {
    for (code, expected) in [
        ("impl super::b::B {}", 1),
        (
            "use crate::Renamed; impl<F: Fn() -> u8> Renamed<F> where F: Send {}",
            1,
        ),
        ("mod inner { use super::A; #[cfg(unix)] impl A {} }", 1),
        ("type Alias = super::b::B; impl Alias {}", 1),
        (
            "macro_rules! m { () => { impl $crate::Renamed { $($x)* } }; }",
            1,
        ),
        ("m!(fn f() -> impl super::b::Trait {});", 0),
        ("impl A {}", 0),
        ("impl crate::Public {}", 0),
        ("impl From<A> for super::b::B {}", 0),
        ("fn f() -> impl super::b::Trait {}", 0),
    ] {
        assert_eq!(misplaced_impls(&fixture(code)).len(), expected, "{code}");
    }
}

#[track_caller]
fn assert_none(violations: &[String]) {
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// Runs `check` on the library and on each binary.
fn check_all_crates(check: fn(&SourceTree) -> Vec<String>) -> Vec<String> {
    let mut violations = check(library());
    for entry in fs::read_dir("src/bin").unwrap() {
        let mut root = entry.unwrap().path();
        if root.is_dir() {
            root.push("main.rs");
        }
        violations.extend(check(&SourceTree::read(root)));
    }
    violations
}

/// An import between two children of `parent`, or between their submodules.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Edge {
    parent: ItemPath,
    from: String,
    to: String,
}

/// The imported names, by importing file.
type Imports = BTreeMap<String, BTreeSet<String>>;

impl Edge {
    fn describe(&self, imports: &Imports) -> String {
        let files: Vec<_> = imports
            .iter()
            .map(|(file, names)| format!("{file}: {}", Vec::from_iter(names.clone()).join(", ")))
            .collect();
        format!("{} -> {} ({})", self.from, self.to, files.join("; "))
    }
}

fn sibling_imports(tree: &SourceTree) -> BTreeMap<Edge, Imports> {
    let mut edges = BTreeMap::<Edge, Imports>::new();
    for (path, module) in &tree.modules {
        for (reference, _) in &module.references {
            let Some(target) = tree.resolve(path, reference) else {
                continue;
            };
            let Some(depth) = path.iter().zip(&target.module).position(|(a, b)| a != b) else {
                continue; // One module contains the other.
            };

            let edge = Edge {
                parent: path[..depth].to_vec(),
                from: path[depth].clone(),
                to: target.module[depth].clone(),
            };
            edges
                .entry(edge)
                .or_default()
                .entry(module.file.display().to_string())
                .or_default()
                .insert(target.name.unwrap_or_else(|| target.module.join("::")));
        }
    }

    edges
}

fn layer_violations(tree: &SourceTree, layers: &[&str]) -> Vec<String> {
    let layer = |name: &str| layers.iter().position(|layer| *layer == name);
    let unlisted = tree
        .modules
        .keys()
        .filter(|path| path.len() == 1 && layer(&path[0]).is_none())
        .map(|path| format!("{} is not in LAYERS", path[0]));

    let upward = sibling_imports(tree)
        .into_iter()
        .filter(|(edge, _)| edge.parent.is_empty() && layer(&edge.from) < layer(&edge.to))
        .map(|(edge, imports)| format!("upward import: {}", edge.describe(&imports)));
    unlisted.chain(upward).collect()
}

/// Describes each import that is part of a cycle.
fn cyclic_imports(tree: &SourceTree) -> Vec<String> {
    let edges = sibling_imports(tree);
    let mut violations = Vec::new();
    for (edge, imports) in &edges {
        let siblings: Vec<_> = edges.keys().filter(|e| e.parent == edge.parent).collect();
        let mut reachable = BTreeSet::new();
        let mut pending = vec![&edge.to];
        while let Some(module) = pending.pop() {
            if reachable.insert(module) {
                pending.extend(siblings.iter().filter(|e| e.from == *module).map(|e| &e.to));
            }
        }

        if reachable.contains(&edge.from) {
            let parent = [&["crate".to_owned()], &edge.parent[..]]
                .concat()
                .join("::");
            violations.push(format!("cycle in {parent}: {}", edge.describe(imports)));
        }
    }

    violations
}

/// Describes each inherent `impl` of an internal type outside the module that declares the type.
fn misplaced_impls(tree: &SourceTree) -> Vec<String> {
    let public: BTreeSet<_> = tree
        .exports()
        .into_iter()
        .filter_map(|export| export.definition)
        .collect();
    let mut violations = Vec::new();
    for (path, module) in &tree.modules {
        for (self_type, line) in &module.inherent_impls {
            let Some(target) = tree.resolve(path, self_type) else {
                continue;
            };

            let is_alias = tree
                .declaration(&target)
                .is_some_and(|item| item.keyword == "type");
            if (target.module != *path || is_alias) && !public.contains(&target) {
                violations.push(format!(
                    "{}:{line}: impl {} is outside the type's module",
                    module.file.display(),
                    self_type.join("::")
                ));
            }
        }
    }

    violations
}

fn glob_imports(tree: &SourceTree) -> Vec<String> {
    let mut violations = Vec::new();
    for (path, module) in &tree.modules {
        for (reference, line) in &module.references {
            if reference.last().is_some_and(|name| name == "*")
                && tree
                    .resolve(path, reference)
                    .is_some_and(|target| target.name.is_none())
            {
                violations.push(format!(
                    "{}:{line}: glob import {}",
                    module.file.display(),
                    reference.join("::")
                ));
            }
        }
    }

    violations
}

/// Other projects set `fuzzing` and `loom` for their own code, and cargo passes them to every dependency.
#[test]
fn cfg_of_another_project_changes_no_code() {
    const GUARDED: [&str; 2] = ["all(test, ", r#"all(fuzzing, feature = "fuzz-targets")"#];

    let mut violations = Vec::new();
    for (path, code) in crate::docs::sources("rs") {
        for line in code.lines().map(str::trim) {
            let is_condition = line.contains("cfg") && !line.starts_with("//");
            let has_shared_cfg = line.contains("fuzzing") || line.contains("loom");
            let is_guarded = GUARDED.iter().any(|guard| line.contains(guard));
            if is_condition && has_shared_cfg && !is_guarded {
                violations.push(format!("{}: {line}", path.display()));
            }
        }
    }

    assert_none(&violations);
}
