// The small parts that all tabs are made of.

import type { ComponentChildren } from "preact";
import { useEffect, useId, useState } from "preact/hooks";
import { percent } from "../words";
import { Icon } from "./icon";

export type Level = "good" | "warn" | "bad" | "plain";
export type Mark = [Level, string];

export const Tag = ({ mark: [level, word] }: { mark: Mark }) => <span class={`tag ${level}`}>{word}</span>;

interface CardProps {
  title: string;
  note?: ComponentChildren;
  tools?: ComponentChildren;
  children: ComponentChildren;
}

export function Card({ title, note, tools, children }: CardProps) {
  const id = useId();
  return (
    <section class="card" aria-labelledby={id}>
      <div class="card-head">
        <div>
          <h2 id={id}>{title}</h2>
          {note && <p class="quiet">{note}</p>}
        </div>
        {tools && <div class="tools">{tools}</div>}
      </div>
      {children}
    </section>
  );
}

interface FigureProps {
  label: string;
  value: string;
  note?: ComponentChildren;
  level?: Level;
  /** The class of the colour that stands for this figure in bars and charts. */
  colour?: string;
}

/** One large number. Figures stand in a `<dl class="figures">`. */
export function Figure({ label, value, note, level = "plain", colour }: FigureProps) {
  return (
    <div class="figure" data-figure={label}>
      <dt>
        {colour && <i class={`key ${colour}`} />}
        {label}
      </dt>
      <dd class="value">{value}</dd>
      {note && <dd class={`note ${level}`}>{note}</dd>}
    </div>
  );
}

/** Names and values. Those without a value are left out. */
export function Facts({ of }: { of: [string, ComponentChildren][] }) {
  const given = of.filter(([, value]) => value);
  return (
    <dl class="facts">
      {given.map(([name, value]) => (
        <div key={name}>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

/** Amounts side by side, each with the class of its colour. */
export function Bar({ parts, whole, label }: { parts: [string, number][]; whole: number; label: string }) {
  return (
    <span class="bar" role="img" aria-label={label}>
      {parts.map(([colour, amount]) => amount > 0 && <i key={colour} class={colour} style={{ width: `${percent(amount, whole)}%` }} />)}
    </span>
  );
}

export function Legend({ of }: { of: [string, string][] }) {
  return (
    <p class="legend">
      {of.map(([colour, words]) => (
        <span key={colour}>
          <i class={`key ${colour}`} />
          {words}
        </span>
      ))}
    </p>
  );
}

/** Shows what stands between backticks as code, as the daemons' messages mean it. */
export function Sentence({ text }: { text: string }) {
  return <>{text.split("`").map((part, i) => (i % 2 ? <code key={i}>{part}</code> : part))}</>;
}

const COPIED_MS = 1500;

/** A line for a terminal, with a button that copies it. */
export function Command({ line }: { line: string }) {
  const [isCopied, setCopied] = useState(false);
  useEffect(() => {
    const timer = setTimeout(() => setCopied(false), COPIED_MS);
    return () => clearTimeout(timer);
  }, [isCopied]);
  const copy = () =>
    navigator.clipboard.writeText(line).then(
      () => setCopied(true),
      () => setCopied(false),
    );
  return (
    <span class="command">
      <code>{line}</code>
      {isSecureContext && (
        <button type="button" class="bare" aria-label={isCopied ? "Copied" : `Copy ${line}`} onClick={copy}>
          <Icon name={isCopied ? "check" : "copy"} />
        </button>
      )}
    </span>
  );
}

export function Filter({ label, value, onInput }: { label: string; value: string; onInput: (value: string) => void }) {
  return (
    <input
      type="search"
      aria-label={label}
      placeholder={label}
      autocomplete="off"
      spellcheck={false}
      value={value}
      onInput={(event) => onInput(event.currentTarget.value)}
    />
  );
}

export const matches = (filter: string, words: (string | null | undefined)[]) =>
  words.some((word) => word?.toLowerCase().includes(filter.trim().toLowerCase()));

/** Links of which one is the current choice. */
export function Choice({ label, of }: { label: string; of: [words: string, href: string, isCurrent: boolean][] }) {
  return (
    <nav class="choice" aria-label={label}>
      {of.map(([words, href, isCurrent]) => (
        <a key={words} href={href} aria-current={isCurrent}>
          {words}
        </a>
      ))}
    </nav>
  );
}

export const Empty = ({ children }: { children: ComponentChildren }) => <p class="empty">{children}</p>;
