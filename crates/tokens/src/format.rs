//! Detects whether a chat template expects message content as a string or as a list of parts.
//!
//! Engines detect this from the template's syntax tree: a loop over a message's content means a list. This module applies
//! the same rules, so that the template receives the same form here as in the engine.

use minijinja::machinery::ast::{CallArg, Expr, Stmt};
use std::collections::{HashMap, HashSet};

/// The form in which a template receives message content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ContentFormat {
    /// One string, with parts joined by newlines.
    String,
    /// A list of typed parts.
    OpenAi,
}

/// Detects the format that a parsed template expects.
pub(crate) fn detect(root: &Stmt<'_>) -> ContentFormat {
    let mut nodes = Nodes::default();
    nodes.statement(root, None);
    match loops_over_content(&nodes) {
        Ok(true) => ContentFormat::OpenAi,
        // vLLM uses a string for templates that it can't analyse.
        Ok(false) | Err(UnsupportedTarget) => ContentFormat::String,
    }
}

/// Detects the format as SGLang does: by the usual names of a message, and by words that only templates of multimodal
/// models contain.
pub(crate) fn detect_sglang(root: &Stmt<'_>, source: &str) -> ContentFormat {
    let mut nodes = Nodes::default();
    nodes.statement(root, None);
    let is_content = |e: &Expr<'_>| ["message", "msg", "m"].iter().any(|m| refers_to(e, m, Some("content")));
    let multimodal = ["image", "audio", "video", "vision"].iter().any(|w| source.contains(w));
    if multimodal || nodes.loops.iter().any(|each| is_content(each.iter)) {
        ContentFormat::OpenAi
    } else {
        ContentFormat::String
    }
}

/// Whether a template reads this field of any value: as an attribute, as an item, or with `get`.
pub(crate) fn reads_field(root: &Stmt<'_>, field: &str) -> bool {
    let mut nodes = Nodes::default();
    nodes.statement(root, None);
    nodes.fields.contains(&field)
}

/// An assignment or loop has a target other than a variable name, which vLLM's analysis doesn't support.
struct UnsupportedTarget;

/// The relevant statements of a template, in document order.
#[derive(Default)]
struct Nodes<'t> {
    sets: Vec<(&'t Expr<'t>, &'t Expr<'t>)>,
    loops: Vec<Loop<'t>>,
    macros: Vec<(&'t str, Vec<&'t str>)>,
    calls: Vec<(&'t str, &'t [CallArg<'t>])>,
    fields: Vec<&'t str>,
}

struct Loop<'t> {
    target: &'t Expr<'t>,
    iter: &'t Expr<'t>,
    in_macro: Option<usize>,
}

fn loops_over_content(nodes: &Nodes<'_>) -> Result<bool, UnsupportedTarget> {
    let messages = message_names(nodes)?;
    let is_content = |e: &Expr<'_>| messages.iter().any(|m| refers_to(e, m, Some("content")));
    let macro_params = macro_content_params(nodes, &is_content);
    for each in &nodes.loops {
        let found = if is_content(each.iter) {
            true
        } else if let Expr::Var(var) = each.iter {
            match each.in_macro {
                Some(at) => macro_params.get(&at).is_some_and(|names| names.contains(var.id)),
                None => var.id == "content",
            }
        } else {
            false
        };
        if found {
            name(each.target)?;
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the variables of loops over `messages`, or over a variable assigned from `messages`.
fn message_names<'t>(nodes: &Nodes<'t>) -> Result<Vec<&'t str>, UnsupportedTarget> {
    let mut lists: Vec<&str> = vec!["messages"];
    let mut seen: HashSet<&str> = HashSet::from(["messages"]);
    let mut next = 0;
    while next < lists.len() {
        for (target, value) in &nodes.sets {
            if refers_to(value, lists[next], None) {
                let target = name(target)?;
                if seen.insert(target) {
                    lists.push(target);
                }
            }
        }
        next += 1;
    }
    let mut out = Vec::new();
    for each in &nodes.loops {
        if lists.iter().any(|list| refers_to(each.iter, list, None)) {
            out.push(name(each.target)?);
        }
    }
    Ok(out)
}

/// Returns the parameters of each macro that receive message content in some call.
fn macro_content_params<'t>(
    nodes: &Nodes<'t>,
    is_content: &dyn Fn(&Expr<'_>) -> bool,
) -> HashMap<usize, HashSet<&'t str>> {
    let mut out: HashMap<usize, HashSet<&str>> = HashMap::new();
    for (at, (macro_name, params)) in nodes.macros.iter().enumerate() {
        for (_, args) in nodes.calls.iter().filter(|(called, _)| called == macro_name) {
            let positional = args.iter().filter(|a| matches!(a, CallArg::Pos(_)));
            for (param, arg) in params.iter().zip(positional) {
                if matches!(arg, CallArg::Pos(e) if is_content(e)) {
                    out.entry(at).or_default().insert(param);
                }
            }
            for arg in *args {
                if let CallArg::Kwarg(key, value) = arg
                    && let Some(param) = params.iter().find(|p| *p == key)
                    && is_content(value)
                {
                    out.entry(at).or_default().insert(param);
                }
            }
        }
    }
    out
}

fn name<'t>(target: &'t Expr<'t>) -> Result<&'t str, UnsupportedTarget> {
    match target {
        Expr::Var(var) => Ok(var.id),
        _ => Err(UnsupportedTarget),
    }
}

/// Whether the expression is the variable (or its field `key`), possibly with a filter, test or slice applied.
fn refers_to(e: &Expr<'_>, variable: &str, key: Option<&str>) -> bool {
    match e {
        Expr::Filter(f) => f.expr.as_ref().is_some_and(|inner| refers_to(inner, variable, key)),
        Expr::Test(t) => refers_to(&t.expr, variable, key),
        Expr::Slice(s) => refers_to(&s.expr, variable, key),
        Expr::Var(v) => key.is_none() && v.id == variable,
        Expr::GetAttr(g) => key == Some(g.name) && is_var(&g.expr, variable),
        Expr::GetItem(g) => {
            let constant = matches!(&g.subscript_expr, Expr::Const(c) if c.value.as_str() == key && key.is_some());
            constant && is_var(&g.expr, variable)
        }
        _ => false,
    }
}

fn is_var(e: &Expr<'_>, variable: &str) -> bool {
    matches!(e, Expr::Var(v) if v.id == variable)
}

impl<'t> Nodes<'t> {
    fn body(&mut self, body: &'t [Stmt<'t>], in_macro: Option<usize>) {
        for statement in body {
            self.statement(statement, in_macro);
        }
    }

    fn statement(&mut self, statement: &'t Stmt<'t>, in_macro: Option<usize>) {
        match statement {
            Stmt::Template(t) => self.body(&t.children, in_macro),
            Stmt::EmitExpr(e) => self.expr(&e.expr),
            Stmt::ForLoop(f) => {
                self.loops.push(Loop {
                    target: &f.target,
                    iter: &f.iter,
                    in_macro,
                });
                self.expr(&f.iter);
                f.filter_expr.iter().for_each(|e| self.expr(e));
                self.body(&f.body, in_macro);
                self.body(&f.else_body, in_macro);
            }
            Stmt::IfCond(c) => {
                self.expr(&c.expr);
                self.body(&c.true_body, in_macro);
                self.body(&c.false_body, in_macro);
            }
            Stmt::WithBlock(w) => {
                w.assignments.iter().for_each(|(_, e)| self.expr(e));
                self.body(&w.body, in_macro);
            }
            Stmt::Set(s) => {
                self.sets.push((&s.target, &s.expr));
                self.expr(&s.expr);
            }
            Stmt::SetBlock(s) => self.body(&s.body, in_macro),
            Stmt::AutoEscape(a) => self.body(&a.body, in_macro),
            Stmt::FilterBlock(f) => self.body(&f.body, in_macro),
            Stmt::Block(b) => self.body(&b.body, in_macro),
            Stmt::Macro(m) => {
                let at = self.macros.len();
                self.macros
                    .push((m.name, m.args.iter().filter_map(|a| name(a).ok()).collect()));
                m.defaults.iter().for_each(|e| self.expr(e));
                self.body(&m.body, Some(at));
            }
            Stmt::CallBlock(c) => {
                self.call(&c.call.expr, &c.call.args);
                self.body(&c.macro_decl.body, in_macro);
            }
            Stmt::Do(d) => self.call(&d.call.expr, &d.call.args),
            Stmt::EmitRaw(_)
            | Stmt::Import(_)
            | Stmt::FromImport(_)
            | Stmt::Extends(_)
            | Stmt::Include(_)
            | Stmt::Continue(_)
            | Stmt::Break(_) => {}
        }
    }

    fn call(&mut self, callee: &'t Expr<'t>, args: &'t [CallArg<'t>]) {
        match callee {
            Expr::Var(v) => self.calls.push((v.id, args)),
            other => self.expr(other),
        }
        if let (Expr::GetAttr(method), [CallArg::Pos(key), ..]) = (callee, args)
            && method.name == "get"
        {
            self.key(key);
        }
        self.args(args);
    }

    fn key(&mut self, key: &'t Expr<'t>) {
        if let Expr::Const(constant) = key {
            self.fields.extend(constant.value.as_str());
        }
    }

    fn args(&mut self, args: &'t [CallArg<'t>]) {
        for arg in args {
            match arg {
                CallArg::Pos(e) | CallArg::Kwarg(_, e) | CallArg::PosSplat(e) | CallArg::KwargSplat(e) => self.expr(e),
            }
        }
    }

    fn expr(&mut self, e: &'t Expr<'t>) {
        match e {
            Expr::Var(_) | Expr::Const(_) => {}
            Expr::Slice(s) => {
                self.expr(&s.expr);
                [&s.start, &s.stop, &s.step]
                    .into_iter()
                    .flatten()
                    .for_each(|e| self.expr(e));
            }
            Expr::UnaryOp(u) => self.expr(&u.expr),
            Expr::BinOp(b) => {
                self.expr(&b.left);
                self.expr(&b.right);
            }
            Expr::Compare(c) => {
                self.expr(&c.expr);
                c.ops.iter().for_each(|op| self.expr(&op.expr));
            }
            Expr::IfExpr(i) => {
                self.expr(&i.test_expr);
                self.expr(&i.true_expr);
                i.false_expr.iter().for_each(|e| self.expr(e));
            }
            Expr::Filter(f) => {
                f.expr.iter().for_each(|e| self.expr(e));
                self.args(&f.args);
            }
            Expr::Test(t) => {
                self.expr(&t.expr);
                self.args(&t.args);
            }
            Expr::GetAttr(g) => {
                self.fields.push(g.name);
                self.expr(&g.expr);
            }
            Expr::GetItem(g) => {
                self.key(&g.subscript_expr);
                self.expr(&g.expr);
                self.expr(&g.subscript_expr);
            }
            Expr::Call(c) => self.call(&c.expr, &c.args),
            Expr::List(l) => l.items.iter().for_each(|e| self.expr(e)),
            Expr::Tuple(t) => t.items.iter().for_each(|e| self.expr(e)),
            Expr::Map(m) => m.keys.iter().chain(&m.values).for_each(|e| self.expr(e)),
        }
    }
}
