// Paths as the API writes them: `%` and bytes that are not UTF-8 are `%XX`.

export const child = (directory: string, name: string) => `${directory.replace(/\/$/, "")}/${escaped(name)}`;
export const escaped = (name: string) => name.replaceAll("%", "%25");
export const parent = (path: string) => path.slice(0, path.lastIndexOf("/")) || "/";

/** Shows control characters and those that turn the direction of text, with which one name could pass for another. */
export const visible = (name: string) =>
  name.replace(/[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu, (character) => {
    const hex = character.charCodeAt(0).toString(16);
    return hex.length <= 2 ? `\\x${hex.padStart(2, "0")}` : `\\u{${hex}}`;
  });

/** A path, written as the server writes names. */
export const pathText = (path: string) =>
  visible(path.replace(/%([0-9a-f]{2})/gi, (_, hex) => (hex === "25" ? "%" : `\\x${hex.toLowerCase()}`)));

/** The last name of a path, likewise. */
export const nameOf = (path: string) => pathText(path.slice(path.lastIndexOf("/") + 1)) || "/";

/** A link to each directory on the way. */
export function Crumbs({ path, to }: { path: string; to: (path: string) => string }) {
  const names = path.split("/").filter(Boolean);
  const paths = ["/", ...names.map((_, i) => `/${names.slice(0, i + 1).join("/")}`)];
  return (
    <nav class="crumbs" aria-label="Path">
      {paths.map((one, i) => (
        <a key={one} href={to(one)} aria-current={i === names.length && "location"}>
          <bdi>{i === 0 ? "All files" : nameOf(one)}</bdi>
        </a>
      ))}
    </nav>
  );
}
