// Short names for the types of ../../../openapi.yaml. `npm run types` makes schema.d.ts from it.

import type { components, paths } from "./schema";

type Schemas = components["schemas"];

export type AccessKey = Schemas["AccessKey"];
export type Action = Schemas["Action"];
export type Answer = Schemas["Answer"];
export type Backups = Schemas["Backups"];
export type CanStore = Schemas["CanStore"];
export type Change = Schemas["Change"];
export type Cluster = Schemas["Cluster"];
export type Disk = Schemas["Disk"];
export type Entry = Schemas["Entry"];
export type Grant = Schemas["Grant"];
export type Group = Schemas["Group"];
export type Host = Schemas["Host"];
export type Mount = Schemas["Mount"];
export type Problem = Schemas["Problem"];
export type Role = Schemas["Role"];
export type Session = Schemas["Session"];
export type Snapshot = Schemas["Snapshot"];
export type Store = Schemas["Store"];
export type Task = Schemas["Task"];
export type Timeline = Schemas["Timeline"];
export type Usage = Schemas["Usage"];
export type User = Schemas["User"];
export type UserGroup = Schemas["UserGroup"];
export type Version = Schemas["Version"];

/** Nanoseconds since 1970, as text, because they do not fit into a number. */
export type Instant = Schemas["Instant"];

export type Method = "get" | "put" | "post" | "delete";

/** The paths that answer this method. */
export type PathOf<M extends Method> = { [P in keyof paths]: paths[P][M] extends { responses: unknown } ? P : never }[keyof paths];

type Json<T> = T extends { content: { "application/json": infer Content } } ? Content : never;

export type Query<P extends keyof paths, M extends Method = "get"> = paths[P][M] extends { parameters: { query?: infer Q } } ? Q : never;
export type Body<P extends keyof paths, M extends Method> = paths[P][M] extends { requestBody: infer B } ? Json<B> : never;
export type Reply<P extends keyof paths, M extends Method = "get"> = paths[P][M] extends { responses: { 200: infer R } } ? Json<R> : never;
