//! Links in Markdown files: each leads somewhere, also from the pages that rustdoc makes of the chapters.

use std::collections::{BTreeMap, BTreeSet};

use super::{PACKAGES, files, none, root};

/// The pages of the chapters, and where their links lead.
const GUIDE: &str = "engine/src/guide.rs";

/// The links of a text, without those in blocks of code.
#[derive(Default)]
struct Links {
    /// Targets in the text itself.
    inline: Vec<String>,
    /// Targets by label. Case does not matter in a label.
    defined: BTreeMap<String, String>,
    /// Labels that the text refers to.
    labels: Vec<String>,
}

/// The part of `text` up to `end`.
fn until(text: &str, end: char) -> Option<&str> {
    text.split_once(end).map(|(part, _)| part)
}

fn lines_without_code(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

fn links_of(text: &str) -> Links {
    let mut links = Links::default();
    for line in lines_without_code(text) {
        if let Some((label, target)) = line.strip_prefix('[').and_then(|it| it.split_once("]: ")) {
            // The first definition of a label counts.
            links.defined.entry(label.to_lowercase()).or_insert_with(|| target.to_owned());
            continue;
        }
        let after = |mark: &'static str| line.split(mark).skip(1);
        links.inline.extend(after("](").filter_map(|it| until(it, ')')).map(str::to_owned));
        for mark in ["src=\"", "srcset=\"", "href=\""] {
            links.inline.extend(after(mark).filter_map(|it| until(it, '"')).map(str::to_owned));
        }
        links.labels.extend(after("][").filter_map(|it| until(it, ']')).map(str::to_lowercase));
        // A name in code alone is a label, too.
        let names = after("[`").filter_map(|it| it.split_once("`]"));
        let names = names.filter(|(_, rest)| !rest.starts_with(['(', '[']));
        links.labels.extend(names.map(|(name, _)| format!("`{}`", name.to_lowercase())));
    }
    links
}

/// The anchors of a text's headings, as forges and rustdoc make them.
fn anchors_of(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in lines_without_code(text).filter_map(|line| line.strip_prefix('#')) {
        let heading = heading.trim_start_matches('#').trim().to_lowercase();
        let is_kept = |it: &char| it.is_alphanumeric() || [' ', '-', '_'].contains(it);
        let anchor: String = heading.chars().filter(is_kept).collect::<String>().replace(' ', "-");
        let again = (1..).map(|number| format!("{anchor}-{number}"));
        let free = std::iter::once(anchor.clone()).chain(again).find(|it| !anchors.contains(it));
        anchors.extend(free);
    }
    anchors
}

/// The target of a link in a file, from the root of the repository; `None` outside of it.
fn resolve(file: &str, target: &str) -> Option<String> {
    if target.starts_with('#') {
        return Some(format!("{file}{target}"));
    }
    let mut parts: Vec<&str> = file.split('/').collect();
    parts.pop();
    for part in target.split('/') {
        match part {
            ".." => drop(parts.pop()?),
            "." => {}
            part => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

fn is_relative(target: &str) -> bool {
    !target.contains("://") && !target.starts_with("mailto:")
}

fn texts() -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for package in PACKAGES {
        files(&root().join(package), "md", &mut found);
    }
    for entry in std::fs::read_dir(root()).expect("a directory").map_while(Result::ok) {
        let name = entry.file_name().into_string().expect("a plain name");
        if name.ends_with(".md") {
            found.insert(name, std::fs::read_to_string(entry.path()).expect("a text"));
        }
    }
    found
}

/// Whether a target, from the root of the repository, is there with its anchor.
fn is_there(target: &str) -> bool {
    let (path, anchor) = target.split_once('#').map_or((target, None), |(it, at)| (it, Some(at)));
    let path = root().join(path);
    let has = |anchor| {
        let text = std::fs::read_to_string(&path);
        text.is_ok_and(|text| anchors_of(&text).contains(anchor))
    };
    path.exists() && anchor.is_none_or(has)
}

#[test]
fn every_link_leads_somewhere() {
    let (mut dead, mut count) = (Vec::new(), 0);
    for (name, text) in texts() {
        let links = links_of(&text);
        for target in links.inline.iter().chain(links.defined.values()) {
            count += 1;
            if is_relative(target) && !resolve(&name, target).is_some_and(|it| is_there(&it)) {
                dead.push(format!("{name}: {target}"));
            }
        }
        let undefined = links.labels.iter().filter(|label| !links.defined.contains_key(*label));
        dead.extend(undefined.map(|label| format!("{name}: [{label}] is not defined")));
    }
    assert!(count > 30, "{count} links");
    none("dead links", &dead);
}

/// The file that a link of a chapter's page stands for; `None` for an item, which rustdoc finds.
fn file_of(page: &str) -> Option<String> {
    if let Some(chapter) = page.strip_prefix("crate::guide::") {
        let (name, anchor) = chapter.split_once('#').unwrap_or((chapter, ""));
        let mark = if anchor.is_empty() { "" } else { "#" };
        return Some(format!("engine/docs/{name}.md{mark}{anchor}"));
    }
    // The pages are in `target/doc/gridkv/guide/NAME`.
    if let Some(file) = page.strip_prefix("../../../../../") {
        return Some(file.to_owned());
    }
    let (library, file) = page.strip_prefix("../../../src/")?.split_once('/')?;
    let package =
        library.strip_prefix("gridkv_").unwrap_or("engine").replace("core", "engine/core");
    Some(format!("{package}/src/{}", file.strip_suffix(".html")?))
}

#[test]
fn pages_of_chapters_lead_where_their_files_do() {
    let guide = std::fs::read_to_string(root().join(GUIDE)).expect("a text");
    let pages = links_of(&guide).defined;
    let (mut wrong, mut used) = (Vec::new(), BTreeSet::new());
    for (name, text) in texts() {
        let Some(chapter) = name.strip_prefix("engine/docs/") else { continue };
        if !guide.contains(&format!("docs/{chapter}\"")) {
            wrong.push(format!("{name} has no page in {GUIDE}"));
        }
        let links = links_of(&text);
        let inline = links.inline.iter().filter(|it| is_relative(it) && !it.starts_with('#'));
        wrong.extend(inline.map(|it| format!("{name}: {it} needs a label, and a line in {GUIDE}")));
        for (label, target) in links.defined.iter().filter(|(_, target)| is_relative(target)) {
            used.insert(label.clone());
            let Some(page) = pages.get(label) else {
                wrong.push(format!("{name}: [{label}] needs a line in {GUIDE}"));
                continue;
            };
            if file_of(page).is_some_and(|file| Some(file) != resolve(&name, target)) {
                wrong.push(format!(
                    "{name}: [{label}] leads to {target}, and on its page to {page}"
                ));
            }
        }
    }
    let unused = pages.keys().filter(|label| !used.contains(*label));
    wrong.extend(unused.map(|label| format!("{GUIDE}: no chapter has [{label}]")));
    none("links of chapters", &wrong);
}
