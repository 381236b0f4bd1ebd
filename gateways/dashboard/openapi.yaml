openapi: 3.1.0
info:
  title: EggsFS dashboard
  version: '1'
  description: 'Served on the port of the registry. Requests other than GET need the header `X-Eggs-Request: 1`. `x-role` is the least role that a route
    needs in a closed cluster. With `x-grant`, a grant of that role on the directory is enough. Later versions may add fields.'
servers:
- url: /api/v1
paths:
  /session:
    get:
      summary: Returns the caller's session, or 401 if a login is required.
      x-role: none
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Session'}}}
        default: {$ref: '#/components/responses/Error'}
    post:
      summary: Exchanges a login or a single-use link token for a session cookie.
      x-role: anybody
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              properties:
                token: {type: string}
                login: {type: string, description: The login printed by `eggsctl user add`. Send either this or `token`.}
                remember: {type: boolean, description: 'If false, the session lasts a day instead of 30 days.'}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Session'}}}
        default: {$ref: '#/components/responses/Error'}
    delete:
      summary: Logs out.
      x-role: anybody
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
  /sessions:
    get:
      summary: The browser sessions on this host, newest first. An admin sees those of all users.
      x-role: none
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [sessions]
                properties:
                  sessions:
                    type: array
                    items:
                      type: object
                      required: [id, user, browser, current, began_at, used_at, expires_at]
                      properties:
                        id: {type: string}
                        user: {type: string}
                        browser: {type: string, description: The `User-Agent` with which the session began.}
                        current: {type: boolean, description: This is the session of the request.}
                        began_at: {$ref: '#/components/schemas/Instant'}
                        used_at: {$ref: '#/components/schemas/Instant'}
                        expires_at: {$ref: '#/components/schemas/Instant'}
        default: {$ref: '#/components/responses/Error'}
    delete:
      summary: Ends a session, and the unused login links of its user.
      x-role: none
      parameters:
      - {name: id, in: query, required: true, schema: {type: string}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
  /sessions/phone:
    post:
      summary: Creates a login link as a QR code. Its session ends no later than the caller's own.
      x-role: none
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [address]
              properties:
                address: {type: string, description: 'The `HOST:PORT` for the link. A loopback address is replaced by the advertised one.'}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [url, seconds, reachable, code]
                properties:
                  url: {type: string}
                  seconds: {type: integer, description: The link must be used within this time.}
                  reachable: {type: boolean, description: False if the link has a loopback address.}
                  code: {type: array, items: {type: string}, description: 'The rows of the QR code, with `1` for a dark module.'}
        default: {$ref: '#/components/responses/Error'}
  /links:
    post:
      summary: Creates a login link token, as `eggsctl dashboard` does. Not allowed with a session cookie.
      x-role: none
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              properties:
                role: {type: [string, 'null'], enum: [reader, writer, admin, null], description: 'Defaults to the caller''s role, and cannot be higher.'}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [token, user, role, seconds, fingerprint, self_signed]
                properties:
                  token: {type: [string, 'null'], description: Null if the cluster is open and no token is needed.}
                  user: {type: [string, 'null']}
                  role: {$ref: '#/components/schemas/Role'}
                  seconds: {type: integer, description: The token must be used within this time.}
                  fingerprint: {type: string, description: SHA-256 of the certificate for browsers.}
                  self_signed: {type: boolean}
        default: {$ref: '#/components/responses/Error'}
  /answer:
    get:
      summary: Whether the files are safe, and every problem.
      x-role: reader
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Answer'}}}
        default: {$ref: '#/components/responses/Error'}
  /files:
    get:
      summary: Lists one page of a directory.
      x-role: reader
      x-grant: true
      parameters:
      - {name: path, in: query, required: true, schema: {$ref: '#/components/schemas/Path'}}
      - {name: at, in: query, description: 'Default: now.', schema: {$ref: '#/components/schemas/Instant'}}
      - {name: deleted, in: query, description: 'Also lists entries deleted before `at`, with the most recent deletion of each.', schema: {type: boolean}}
      - {name: sort, in: query, description: 'If set, directories are listed first and the entries are counted.', schema: {type: string, enum: [name, size, modified]}}
      - {name: descending, in: query, schema: {type: boolean}}
      - {name: prefix, in: query, description: Lists only names with this prefix. Encoded like a path., schema: {type: string}}
      - {name: after, in: query, description: The `next` value from the previous page., schema: {type: string}}
      - {name: limit, in: query, description: 'Default 200, at most 1000.', schema: {type: integer}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Listing'}}}
        default: {$ref: '#/components/responses/Error'}
    delete:
      summary: Deletes a file, or a directory and its contents.
      x-role: writer
      x-grant: true
      parameters:
      - {name: path, in: query, required: true, schema: {$ref: '#/components/schemas/Path'}}
      - {name: recursive, in: query, schema: {type: boolean}}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [files, directories]
                properties:
                  files: {type: integer}
                  directories: {type: integer}
        default: {$ref: '#/components/responses/Error'}
  /files/timeline:
    get:
      summary: Lists the times at which a directory changed, and its snapshots.
      x-role: reader
      x-grant: true
      parameters:
      - {name: path, in: query, required: true, schema: {$ref: '#/components/schemas/Path'}}
      - {name: at, in: query, description: 'Resolves the path at this time, to find a directory that has since been deleted.', schema: {$ref: '#/components/schemas/Instant'}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Timeline'}}}
        default: {$ref: '#/components/responses/Error'}
  /files/versions:
    get:
      summary: Lists the versions of a file.
      x-role: reader
      x-grant: true
      parameters:
      - {name: path, in: query, required: true, schema: {$ref: '#/components/schemas/Path'}}
      - {name: at, in: query, description: 'Resolves the path at this time, to find a directory that has since been deleted.', schema: {$ref: '#/components/schemas/Instant'}}
      - {name: limit, in: query, description: 'Default 100, at most 1000.', schema: {type: integer}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Versions'}}}
        default: {$ref: '#/components/responses/Error'}
  /files/content:
    get:
      summary: The bytes of a file. Honours one `Range`.
      x-role: reader
      x-grant: true
      parameters:
      - {name: path, in: query, required: true, schema: {$ref: '#/components/schemas/Path'}}
      - {name: at, in: query, description: 'Default: now.', schema: {$ref: '#/components/schemas/Instant'}}
      - {name: inline, in: query, description: 'Sends raster images, video, audio and PDF with their types, and all else as plain text. Default: an attachment.', schema: {
          type: boolean}}
      responses:
        '200':
          description: OK
          content:
            '*/*': {}
        default: {$ref: '#/components/responses/Error'}
        '206':
          description: The range
          content:
            '*/*': {}
    put:
      summary: Stores the request body as a file, atomically. Over HTTP/2, returns 411 if `Content-Length` is missing.
      x-role: writer
      x-grant: true
      parameters:
      - {name: path, in: query, required: true, schema: {$ref: '#/components/schemas/Path'}}
      - {name: replace, in: query, description: 'Replaces an existing entry. If not set, an existing name results in 409.', schema: {type: boolean}}
      - {name: modified, in: query, description: 'The modification time. Default: now.', schema: {$ref: '#/components/schemas/Instant'}}
      requestBody:
        required: true
        content:
          '*/*': {}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [path, size, created_at]
                properties:
                  path: {$ref: '#/components/schemas/Path'}
                  size: {type: integer}
                  created_at: {$ref: '#/components/schemas/Instant'}
        default: {$ref: '#/components/responses/Error'}
  /files/directory:
    post:
      summary: Makes a directory.
      x-role: writer
      x-grant: true
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [path]
              properties:
                path: {$ref: '#/components/schemas/Path'}
                parents: {type: boolean, description: 'Creates missing parent directories, and succeeds if the directory already exists.'}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
  /files/move:
    post:
      summary: Moves or renames entries in order, without overwriting. If one move is refused, the others still run.
      x-role: writer
      x-grant: true
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [moves]
              properties:
                moves: {type: array, items: {$ref: '#/components/schemas/Move'}, description: At most 100.}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Moved'}}}
        default: {$ref: '#/components/responses/Error'}
  /files/zip:
    get:
      summary: Downloads a directory as a zip of at most 100,000 entries. The connection is closed if an error occurs during the download.
      x-role: reader
      x-grant: true
      parameters:
      - {name: path, in: query, required: true, schema: {$ref: '#/components/schemas/Path'}}
      - {name: at, in: query, description: 'Default: now.', schema: {$ref: '#/components/schemas/Instant'}}
      - {name: names, in: query, description: 'Includes only these entries of the directory, separated by `/`. Encoded like a path.', schema: {type: string}}
      - {name: check, in: query, description: Returns a JSON summary of the contents instead of the zip., schema: {type: boolean}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/ZipContents'}}, application/zip: {}}
        default: {$ref: '#/components/responses/Error'}
  /files/search:
    get:
      summary: Finds names below a directory, for at most ten seconds.
      x-role: reader
      x-grant: true
      parameters:
      - {name: path, in: query, required: true, schema: {$ref: '#/components/schemas/Path'}}
      - {name: text, in: query, required: true, description: 'A case-insensitive substring of the name. If it contains `*` or `?`, it is a pattern that must match the whole name.', schema: {type: string}}
      - {name: at, in: query, description: 'Default: now.', schema: {$ref: '#/components/schemas/Instant'}}
      - {name: limit, in: query, description: 'Default 200, at most 1000.', schema: {type: integer}}
      - {name: deleted, in: query, description: 'Searches the deleted names instead of the current ones, also inside deleted directories.', schema: {type: boolean}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Matches'}}}
        default: {$ref: '#/components/responses/Error'}
  /files/trash:
    get:
      summary: Lists the names that were deleted below a directory, newest first.
      x-role: reader
      x-grant: true
      parameters:
      - {name: path, in: query, required: true, schema: {$ref: '#/components/schemas/Path'}}
      - {name: before, in: query, description: The `next` of the previous page., schema: {$ref: '#/components/schemas/Instant'}}
      - {name: limit, in: query, description: 'Default 100, at most 1000. A page is longer if further names were deleted at the same instant as its last one.', schema: {type: integer}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Trash'}}}
        default: {$ref: '#/components/responses/Error'}
  /files/rollback:
    post:
      summary: Makes a directory as it was at an earlier time. Anything that it removes or replaces stays in history.
      x-role: writer
      x-grant: true
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [path, at]
              properties:
                path: {$ref: '#/components/schemas/Path'}
                at: {$ref: '#/components/schemas/Instant'}
                preview: {type: boolean, description: 'Changes nothing, and lists what would change.'}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Rollback'}}}
        default: {$ref: '#/components/responses/Error'}
  /files/restore:
    post:
      summary: Restores a deleted file, a directory tree or an old version. Anything that it replaces stays in history.
      x-role: writer
      x-grant: true
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [path]
              properties:
                path: {$ref: '#/components/schemas/Path'}
                at: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}], description: Restores the entry that was at the path at this time. Defaults to the most recently deleted entry.}
                to: {oneOf: [{$ref: '#/components/schemas/Path'}, {type: 'null'}], description: Restores it under this path.}
                replace: {type: boolean, description: 'Replaces an existing entry. If not set, an existing name results in 409.'}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Restored'}}}
        default: {$ref: '#/components/responses/Error'}
  /files/diff:
    get:
      summary: Lists the changes in a directory tree between two points in time.
      x-role: reader
      x-grant: true
      parameters:
      - {name: path, in: query, required: true, schema: {$ref: '#/components/schemas/Path'}}
      - {name: from, in: query, required: true, schema: {$ref: '#/components/schemas/Instant'}}
      - {name: to, in: query, description: 'Default: now.', schema: {$ref: '#/components/schemas/Instant'}}
      - {name: limit, in: query, description: 'Default 500, at most 5000.', schema: {type: integer}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Diff'}}}
        default: {$ref: '#/components/responses/Error'}
  /policies:
    get:
      summary: Lists the policies that apply to a directory.
      x-role: reader
      x-grant: true
      parameters:
      - {name: path, in: query, required: true, schema: {$ref: '#/components/schemas/Path'}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Policies'}}}
        default: {$ref: '#/components/responses/Error'}
    put:
      summary: Sets and unsets policies. Only an admin of the directory can change the `share` and retention policies.
      x-role: writer
      x-grant: true
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [path]
              properties:
                path: {$ref: '#/components/schemas/Path'}
                set: {type: array, items: {type: string}, description: 'As for `eggsctl policy set`, such as `keep=30d`.'}
                unset: {type: array, items: {type: string}, description: Names of policies.}
                at_once: {type: boolean, description: 'Applies the change immediately. Otherwise, a change that reduces retention takes effect after one day.'}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Policies'}}}
        default: {$ref: '#/components/responses/Error'}
  /snapshots:
    get:
      summary: Snapshots, oldest first.
      x-role: reader
      x-grant: true
      parameters:
      - {name: path, in: query, description: Lists the snapshots of this directory and its ancestors. Defaults to all snapshots that the caller may see., schema: {$ref: '#/components/schemas/Path'}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Snapshots'}}}
        default: {$ref: '#/components/responses/Error'}
    delete:
      summary: Removes a snapshot. Data kept only by this snapshot is permanently deleted soon afterwards. Writers can remove only their own snapshots.
      x-role: writer
      x-grant: true
      parameters:
      - {name: name, in: query, required: true, schema: {type: string}}
      - {name: inode, in: query, required: true, description: The `inode` field of the snapshot., schema: {type: string}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
    post:
      summary: Makes a snapshot of a directory.
      x-role: writer
      x-grant: true
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [path, name]
              properties:
                path: {$ref: '#/components/schemas/Path'}
                name: {type: string}
                at: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}], description: 'At most 45 minutes ago. Default: now.'}
                seconds: {type: [integer, 'null'], description: 'Its lifetime. Default: until it is removed.'}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Snapshot'}}}
        default: {$ref: '#/components/responses/Error'}
  /space:
    get:
      summary: The totals of a directory and of its subdirectories.
      x-role: reader
      x-grant: true
      parameters:
      - {name: path, in: query, required: true, schema: {$ref: '#/components/schemas/Path'}}
      - {name: limit, in: query, description: 'Default 100, at most 1000.', schema: {type: integer}}
      - {name: history, in: query, description: 'If false, the space of history is only estimated, which is faster. Default: true.', schema: {type: boolean}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/DirectorySpace'}}}
        default: {$ref: '#/components/responses/Error'}
  /quota:
    get:
      summary: Lists the quotas that apply to a directory, with their usage.
      x-role: reader
      x-grant: true
      parameters:
      - {name: path, in: query, required: true, schema: {$ref: '#/components/schemas/Path'}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Quotas'}}}
        default: {$ref: '#/components/responses/Error'}
    put:
      summary: Sets the quota of a directory. Null is no limit.
      x-role: admin
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [path, bytes, files]
              properties:
                path: {$ref: '#/components/schemas/Path'}
                bytes: {type: [integer, 'null']}
                files: {type: [integer, 'null']}
                limit_history_bytes: {type: [integer, 'null'], description: 'See `Usage`. If omitted, the current value is kept.'}
                min_parity: {type: [integer, 'null'], description: 'See `Usage`. If omitted, the current value is kept.'}
                removes_history: {type: boolean, description: 'Confirms a new history limit that is below the current size of the history. Without this flag, such a limit results in 409.'}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
  /actions/effect:
    get:
      summary: What an action on a host or disk would do. Changes nothing.
      x-role: reader
      parameters:
      - {name: action, in: query, required: true, schema: {type: string, enum: [drain_host, undrain_host, drain_disk, undrain_disk, remove_disk, forget_disk]}}
      - {name: target, in: query, required: true, schema: {type: string}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Effect'}}}
        default: {$ref: '#/components/responses/Error'}
  /actions:
    post:
      summary: Begins an action on a host or disk.
      x-role: admin
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [action, target]
              properties:
                action: {type: string, enum: [drain_host, undrain_host, drain_disk, undrain_disk, remove_disk, forget_disk]}
                target: {type: string}
                accepted_warning: {type: [string, 'null'], description: The exact `warning` returned by `/actions/effect`. Returns 409 if the warning has changed since.}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
  /users:
    get:
      summary: All users.
      x-role: admin
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [users]
                properties:
                  users: {type: array, items: {$ref: '#/components/schemas/User'}}
        default: {$ref: '#/components/responses/Error'}
    post:
      summary: Adds a user. The login is returned only once, in this response.
      x-role: admin
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name, role]
              properties:
                name: {type: string}
                role: {$ref: '#/components/schemas/Role'}
                seconds: {type: integer, description: The user expires after this time.}
                uid: {type: integer, description: 'With `gid`, the owner of the files that the user makes.'}
                gid: {type: integer}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/NewLogin'}}}
        default: {$ref: '#/components/responses/Error'}
    put:
      summary: Gives a user another role.
      x-role: admin
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name, role]
              properties:
                name: {type: string}
                role: {$ref: '#/components/schemas/Role'}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
    delete:
      summary: Removes a user.
      x-role: admin
      parameters:
      - {name: name, in: query, required: true, schema: {type: string}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
  /users/expiry:
    put:
      summary: Sets when a user expires, without changing the login. This can reactivate an expired user.
      x-role: admin
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name]
              properties:
                name: {type: string}
                seconds: {type: integer, description: 'Seconds from now. If omitted, the user never expires.'}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
  /users/login:
    post:
      summary: Issues a new login for a user and revokes the old one. The login is returned only once, in this response.
      x-role: admin
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name]
              properties:
                name: {type: string}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/NewLogin'}}}
        default: {$ref: '#/components/responses/Error'}
  /user-groups:
    get:
      summary: All groups of users.
      x-role: admin
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [groups]
                properties:
                  groups: {type: array, items: {$ref: '#/components/schemas/UserGroup'}}
        default: {$ref: '#/components/responses/Error'}
    post:
      summary: Changes the members of a group. Creates the group if it does not exist.
      x-role: admin
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name]
              properties:
                name: {type: string}
                add: {type: array, items: {type: string}}
                remove: {type: array, items: {type: string}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
    delete:
      summary: Removes a group with its grants.
      x-role: admin
      parameters:
      - {name: name, in: query, required: true, schema: {type: string}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
  /grants:
    get:
      summary: Lists the caller's grants, or all grants if the caller is an admin.
      x-role: none
      parameters:
      - {name: managed, in: query, description: The grants that the caller may revoke., schema: {type: boolean}}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [grants, now]
                properties:
                  grants: {type: array, items: {$ref: '#/components/schemas/Grant'}}
                  now: {$ref: '#/components/schemas/Instant'}
        default: {$ref: '#/components/responses/Error'}
    put:
      summary: Gives a user or a group a role in a directory. Returns before the grant has been applied to the whole tree.
      x-role: admin
      x-grant: true
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [path, role]
              properties:
                user: {type: string}
                group: {type: string, description: Instead of a user.}
                path: {$ref: '#/components/schemas/Path'}
                role: {$ref: '#/components/schemas/GrantedRole'}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
    delete:
      summary: Revokes a grant.
      x-role: admin
      x-grant: true
      parameters:
      - {name: user, in: query, schema: {type: string}}
      - {name: group, in: query, description: Instead of a user., schema: {type: string}}
      - {name: inode, in: query, required: true, description: The `inode` field of the grant. Several grants can have the same path., schema: {type: string}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
  /shares:
    get:
      summary: Lists the caller's active share links, or all active links if the caller is an admin.
      x-role: reader
      x-grant: true
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [links]
                properties:
                  links: {type: array, items: {$ref: '#/components/schemas/ShareLink'}}
        default: {$ref: '#/components/responses/Error'}
    post:
      summary: Creates a link that gives read access to a file or directory without a login. The URL is returned only once, in this response.
      x-role: reader
      x-grant: true
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [path, seconds]
              properties:
                path: {$ref: '#/components/schemas/Path'}
                seconds: {type: integer, description: 'How long the link works, up to 366 days.'}
                at: {$ref: '#/components/schemas/Instant'}
                password: {type: boolean, description: 'Whether to protect the link with a random password. Hosts running 0.4.0 ignore this, so check that the response contains a password.'}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [id, url, password, expires_at, kept_until]
                properties:
                  id: {type: string}
                  url: {type: string, description: 'Begins with `/s/`. It works on every host of the registry.'}
                  password: {type: [string, 'null'], description: 'Sent with HTTP basic authentication, with any user name.'}
                  expires_at: {$ref: '#/components/schemas/Instant'}
                  kept_until: {type: [string, 'null'], description: 'A timestamp. Set if the shared version may expire from history at that time, before the link expires.'}
        default: {$ref: '#/components/responses/Error'}
    delete:
      summary: Revokes a share link.
      x-role: reader
      x-grant: true
      parameters:
        - {name: id, in: query, required: true, schema: {type: string}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
  /access-keys:
    get:
      summary: Lists the caller's S3 access keys, or all keys if the caller is an admin. Secrets are not included.
      x-role: none
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [keys]
                properties:
                  keys: {type: array, items: {$ref: '#/components/schemas/AccessKey'}}
        default: {$ref: '#/components/responses/Error'}
    post:
      summary: Creates an access key. The secret is returned only once, in this response. Only an admin can specify another user or a file owner.
      x-role: reader
      x-grant: true
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [root]
              properties:
                user: {type: string, description: 'Default: the caller.'}
                root: {$ref: '#/components/schemas/Path'}
                read_only: {type: boolean}
                umask: {type: integer, description: 'The permission bits that new files do not get. Default: 18, which is octal 022.'}
                uid: {type: integer, description: The owner of new files. Defaults to the user's uid.}
                gid: {type: integer, description: The group of new files.}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [id, secret, endpoint]
                properties:
                  id: {type: string}
                  secret: {type: string}
                  endpoint: {type: [string, 'null'], description: The URL of the S3 gateway that runs in the same process. The cluster does not know others.}
        default: {$ref: '#/components/responses/Error'}
    delete:
      summary: Removes an access key. Only an admin can remove other users' keys.
      x-role: none
      parameters:
      - {name: id, in: query, required: true, schema: {type: string}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Done'}}}
        default: {$ref: '#/components/responses/Error'}
  /activity:
    get:
      summary: Time series of traffic, operations and latency, up to the present.
      x-role: reader
      parameters:
      - {name: range, in: query, description: 'Default: hour.', schema: {type: string, enum: [hour, month]}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Activity'}}}
        default: {$ref: '#/components/responses/Error'}
  /busiest:
    get:
      summary: The busiest clients and users of about the last hour.
      x-role: admin
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Busiest'}}}
        default: {$ref: '#/components/responses/Error'}
  /growth:
    get:
      summary: Disk usage over the last month, and a forecast of when the disks will be full.
      x-role: reader
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Growth'}}}
        default: {$ref: '#/components/responses/Error'}
  /events:
    get:
      summary: What has happened to the cluster, the newest first.
      x-role: reader
      parameters:
      - {name: before, in: query, description: The `next` value from the previous page., schema: {type: string}}
      - {name: limit, in: query, description: 'Default 50, at most 500.', schema: {type: integer}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Events'}}}
        default: {$ref: '#/components/responses/Error'}
  /problems/since:
    get:
      summary: Lists the start time of each current problem, oldest first.
      x-role: reader
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/ProblemsSince'}}}
        default: {$ref: '#/components/responses/Error'}
  /audit:
    get:
      summary: Who has changed the cluster, the newest first.
      x-role: admin
      parameters:
      - {name: before, in: query, description: The `next` value from the previous page., schema: {type: string}}
      - {name: limit, in: query, description: 'Default 50, at most 500.', schema: {type: integer}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/AuditLog'}}}
        default: {$ref: '#/components/responses/Error'}
  /cluster:
    get:
      summary: The summary with all groups, stores, disks, tasks and mounts.
      x-role: reader
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Cluster'}}}
        default: {$ref: '#/components/responses/Error'}
  /summary:
    get:
      summary: Health, hosts and space.
      x-role: reader
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Summary'}}}
        default: {$ref: '#/components/responses/Error'}
  /status:
    get:
      summary: The same as /summary.
      x-role: reader
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Summary'}}}
        default: {$ref: '#/components/responses/Error'}
  /stats:
    get:
      summary: The same as /summary.
      x-role: reader
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Summary'}}}
        default: {$ref: '#/components/responses/Error'}
  /stores:
    get:
      summary: Lists the metadata stores.
      x-role: reader
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [stores]
                properties:
                  stores: {type: array, items: {$ref: '#/components/schemas/Store'}}
        default: {$ref: '#/components/responses/Error'}
  /hosts:
    get:
      summary: Lists the hosts that have metadata stores.
      x-role: reader
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [hosts]
                properties:
                  hosts: {type: array, items: {$ref: '#/components/schemas/Host'}}
        default: {$ref: '#/components/responses/Error'}
  /shards:
    get:
      summary: All shards with their replicas.
      x-role: reader
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [shards]
                properties:
                  shards: {type: array, items: {$ref: '#/components/schemas/Group'}}
        default: {$ref: '#/components/responses/Error'}
  /block-services:
    get:
      summary: All disks and buckets.
      x-role: reader
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [block_services]
                properties:
                  block_services: {type: array, items: {$ref: '#/components/schemas/Disk'}}
        default: {$ref: '#/components/responses/Error'}
  /transactions:
    get:
      summary: Transactions of the coordinator.
      x-role: reader
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [transactions, slow]
                properties:
                  transactions: {type: integer}
                  slow: {type: array, items: {$ref: '#/components/schemas/Transaction'}}
        default: {$ref: '#/components/responses/Error'}
  /janitor:
    get:
      summary: Repairs, garbage collection and other maintenance.
      x-role: reader
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Maintenance'}}}
        default: {$ref: '#/components/responses/Error'}
  /mounts:
    get:
      summary: The mounts that report to the registry.
      x-role: reader
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [mounts]
                properties:
                  mounts: {type: array, items: {$ref: '#/components/schemas/Mount'}}
        default: {$ref: '#/components/responses/Error'}
  /peers:
    get:
      summary: The caches that serve other hosts.
      x-role: reader
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [peers]
                properties:
                  peers: {type: array, items: {$ref: '#/components/schemas/Peer'}}
        default: {$ref: '#/components/responses/Error'}
  /health:
    get:
      summary: For load balancers.
      x-role: none
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [state]
                properties:
                  state: {type: string}
        default: {$ref: '#/components/responses/Error'}
        '503':
          description: The cluster is unavailable
          content:
            application/json:
              schema:
                type: object
                required: [state]
                properties:
                  state: {type: string}
  /version:
    get:
      summary: The versions of the program and of this API.
      x-role: none
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [version, api]
                properties:
                  version: {type: string}
                  api: {type: integer}
        default: {$ref: '#/components/responses/Error'}
  /openapi.yaml:
    get:
      summary: This description.
      x-role: none
      responses:
        '200':
          description: OK
          content:
            application/yaml: {}
        default: {$ref: '#/components/responses/Error'}
components:
  responses:
    Error:
      description: A refusal or failure
      content: {application/json: {schema: {$ref: '#/components/schemas/Error'}}}
  schemas:
    Instant: {type: string, pattern: '^[0-9]+$', description: 'Nanoseconds since 1970, as text.'}
    Path: {type: string, description: An absolute path. `%` and bytes that are not UTF-8 are written as `%XX`.}
    Role: {type: string, enum: [none, reader, writer, admin], description: A cluster-wide role.}
    GrantedRole: {type: string, enum: [reader, writer, admin]}
    Kind: {type: string, enum: [file, directory, symlink, special]}
    Error:
      type: object
      required: [error]
      properties:
        error: {type: string, description: 'A human-readable message. With the code `quota`, it says whether a quota or the cluster is full.'}
        code: {type: string, enum: [invalid, length_required, login, forbidden, not_found, not_kept, exists, refused, quota, busy, unavailable]}
    Done:
      type: object
      required: [done]
      properties:
        done: {type: boolean}
    Session:
      type: object
      required: [closed, user, role, login, can, why_no_files, cluster_id, version]
      properties:
        closed: {type: boolean}
        user: {type: [string, 'null'], description: Null without a login in an open cluster.}
        role: {$ref: '#/components/schemas/Role'}
        login: {type: string, enum: [link, local, pass, none], description: How the caller was authenticated. `link` means any session with a cookie. Only those sessions can log out.}
        can: {$ref: '#/components/schemas/Abilities'}
        why_no_files: {type: [string, 'null'], description: 'The reason why files are hidden. Set if an open cluster is accessed without a login, through a host name that it does not recognize. Only the health status and the cluster map are then available.'}
        cluster_id: {type: string}
        version: {type: string}
    Abilities:
      type: object
      required: [write, set_quota, administer, grant, keys, share]
      properties:
        write: {type: boolean, description: 'Upload, mkdir, delete, restore and snapshots.'}
        set_quota: {type: boolean}
        administer: {type: boolean, description: 'Hosts, disks, users and the audit log.'}
        grant: {type: boolean, description: Whether the caller can grant access to at least one directory.}
        keys: {type: boolean, description: Whether the caller can manage their own access keys.}
        share: {type: boolean, description: Share links.}
    CanStore:
      type: object
      description: Usable capacity for large files under the policies of `/`. Sizes are logical, excluding redundancy.
      required: [text, bytes, capacity_bytes, layout]
      properties:
        text: {type: string, description: 'Human-readable text, such as "1.2 TiB more, now as 4+2".'}
        bytes: {type: integer}
        capacity_bytes: {type: integer, description: The usable capacity if the disks were empty.}
        layout: {type: [string, 'null'], description: The layout that the next large file would get. Null if no large file can be stored.}
    CanLose:
      type: object
      required: [text, hosts, disks, devices, metadata_devices, is_on_one_device, restore_age_ms, exposed]
      properties:
        text: {type: string}
        hosts: {type: [integer, 'null']}
        disks: {type: [integer, 'null']}
        devices: {type: [integer, 'null'], description: The number of physical devices holding blocks that can be lost. One device may contain several disks.}
        metadata_devices: {type: [integer, 'null'], description: The number of devices that can be lost before the metadata must be restored from a backup.}
        is_on_one_device: {type: boolean, description: One device has all disks and all metadata.}
        restore_age_ms: {type: [integer, 'null'], description: The age of the backup that would restore all files if the metadata device were lost.}
        exposed: {type: array, items: {$ref: '#/components/schemas/Exposed'}}
    Exposed:
      type: object
      required: [failure_domain, files]
      properties:
        failure_domain: {type: string}
        files: {type: integer}
    Backups:
      type: object
      description: As `eggsctl backup status --json`.
      required: [text, age_seconds, overdue, places, drill]
      properties:
        text: {type: string}
        age_seconds: {type: [integer, 'null'], description: The age of the newest backup.}
        overdue: {type: boolean, description: No backup has been written to any disk for an hour.}
        places: {type: array, items: {$ref: '#/components/schemas/BackupPlace'}}
        drill: {oneOf: [{$ref: '#/components/schemas/BackupDrill'}, {type: 'null'}]}
    BackupPlace:
      type: object
      required: [block_service, name, host, path, encrypted, age_seconds, late, cut_ns, cut, oldest_cut_ns, oldest_cut, complete_at_ns, complete_at,
        keep_seconds, bytes, problem]
      properties:
        block_service: {type: string}
        name: {type: string, description: 'HOST:PATH, or the address of the bucket.'}
        host: {type: [string, 'null']}
        path: {type: string}
        encrypted: {type: boolean}
        age_seconds: {type: [integer, 'null'], description: The age of the newest backup here. Later changes may be missing. Null if there is no backup yet.}
        late: {type: boolean}
        cut_ns: {type: [integer, 'null']}
        cut: {type: [string, 'null'], description: The point in time captured by the newest backup here.}
        oldest_cut_ns: {type: [integer, 'null']}
        oldest_cut: {type: [string, 'null']}
        complete_at_ns: {type: [integer, 'null']}
        complete_at: {type: [string, 'null'], description: The bucket has the contents of all files as of this instant.}
        keep_seconds: {type: [integer, 'null']}
        bytes: {type: integer}
        problem: {type: [string, 'null']}
    BackupDrill:
      type: object
      description: The last `eggsctl backup verify`.
      required: [place, age_seconds, ended_at, problem]
      properties:
        place: {type: string}
        age_seconds: {type: integer}
        ended_at: {type: [string, 'null']}
        problem: {type: [string, 'null'], description: Null if it has passed.}
    Answer:
      type: object
      required: [state, is_redundant, headline, detail, can_lose, backups, problems, is_empty, now]
      properties:
        state: {type: string, enum: [safe, attention, at_risk, lost, unavailable, unknown]}
        is_redundant: {type: boolean, description: 'The state is safe, and the files survive the loss of any host or device.'}
        headline: {type: string, description: As in "All files are safe."}
        detail: {type: string, description: As in "You can lose any 1 host or 2 disks."}
        can_lose: {oneOf: [{$ref: '#/components/schemas/CanLose'}, {type: 'null'}]}
        backups: {oneOf: [{$ref: '#/components/schemas/Backups'}, {type: 'null'}], description: Null until all hosts are upgraded.}
        problems: {type: array, items: {$ref: '#/components/schemas/Problem'}, description: The worst first.}
        is_empty: {type: boolean, description: True if nothing has ever been stored.}
        now: {$ref: '#/components/schemas/Instant'}
    Problem:
      type: object
      required: [id, kind, severity, title, what, where, since, next, advice, command, action, progress]
      properties:
        id: {type: string, description: Stays the same while the problem lasts.}
        kind: {type: string, description: 'As in `eggsctl doctor --json`, such as full, nearly_full, low_parity, layout_too_wide, too_few_drives or slow_disk.'}
        severity: {type: string, enum: [critical, warning, note]}
        title: {type: string, description: A short summary. Disk ids and directories are in `where`.}
        what: {type: string, description: The description that `eggsctl doctor` prints.}
        where: {type: array, items: {$ref: '#/components/schemas/Place'}}
        since: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}]}
        next: {type: [string, 'null'], description: What the cluster will do automatically.}
        advice: {type: string, description: What an administrator can do. Commands are in backticks or on indented lines.}
        command: {type: [string, 'null'], description: The command to begin with.}
        action: {oneOf: [{$ref: '#/components/schemas/Action'}, {type: 'null'}]}
        progress: {oneOf: [{$ref: '#/components/schemas/Progress'}, {type: 'null'}]}
    Place:
      type: object
      required: [host, disk, path]
      properties:
        host: {type: string}
        disk: {type: [string, 'null'], description: The id of the disk.}
        path: {type: [string, 'null'], description: The directory of the disk.}
    Progress:
      type: object
      required: [bytes_done, bytes_total, seconds_left]
      properties:
        bytes_done: {type: integer}
        bytes_total: {type: integer}
        seconds_left: {type: [integer, 'null']}
    Action:
      type: object
      required: [action, target]
      properties:
        action: {type: string, enum: [drain_host, undrain_host, drain_disk, undrain_disk, remove_disk, forget_disk]}
        target: {type: string, description: 'The name of a host, or the id of a disk.'}
    Effect:
      type: object
      required: [title, effects, warning, refusal, bytes_to_move, command]
      properties:
        title: {type: string}
        effects: {type: array, items: {type: string}, description: One sentence each.}
        warning: {type: [string, 'null'], description: 'If set, pass this text as `accepted_warning` to run the action.'}
        refusal: {type: [string, 'null'], description: 'If set, the action is not possible now.'}
        bytes_to_move: {type: integer}
        command: {type: string, description: The equivalent command line.}
    Entry:
      type: object
      required: [name, path, kind, size, modified_at, created_at, died_at, deleted, moved, restored, replaced, by, at, preview, version]
      properties:
        name: {type: string, description: 'The name, for display.'}
        path: {$ref: '#/components/schemas/Path', description: The path to use in requests.}
        kind: {$ref: '#/components/schemas/Kind'}
        size: {type: [integer, 'null'], description: Null for directories.}
        modified_at: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}]}
        created_at: {$ref: '#/components/schemas/Instant', description: When the entry got this name.}
        died_at: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}], description: 'When the entry was deleted, replaced or moved away. Unless `deleted` is set, this is later than the listed time.'}
        deleted: {type: boolean, description: The entry was deleted or moved away before the listed time.}
        moved: {type: boolean, description: 'The entry was moved or renamed, and still exists under another name.'}
        restored: {type: boolean, description: 'It was deleted, and was restored since.'}
        replaced: {type: boolean, description: 'The entry was deleted, replaced or moved away, and its name is now in use.'}
        by: {type: [string, 'null'], description: The login that deleted or replaced it.}
        at: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}], description: 'Pass it as `at` to read, list or restore this entry. Null: now.'}
        preview: {type: [string, 'null'], enum: [image, video, audio, pdf, text, null], description: Guessed from the name.}
        version: {type: [string, 'null'], description: 'Identifies the contents of a file. It is their `ETag`, without the quotes.'}
    Listing:
      type: object
      required: [path, at, role, entries, next, sorted, total, directories]
      properties:
        path: {$ref: '#/components/schemas/Path'}
        at: {$ref: '#/components/schemas/Instant', description: The point in time that was listed.}
        entries: {type: array, items: {$ref: '#/components/schemas/Entry'}, description: 'In byte order of the names, unless `sorted` is true.'}
        role: {$ref: '#/components/schemas/Role', description: The caller's role in this directory.}
        sorted: {type: boolean, description: 'False without `sort`, and for more than 10,000 names.'}
        total: {type: [integer, 'null'], description: 'The number of entries on all pages. If `sorted` is false, this can be set only on the first page of a listing of the current state.'}
        directories: {type: [integer, 'null'], description: How many of them are directories.}
        next: {type: [string, 'null'], description: Pass it as `after`. A page before the last may be short or empty.}
    Snapshot:
      type: object
      required: [name, inode, path, instant, until, locked_until, made_by]
      properties:
        inode: {type: string, description: The inode of the snapshot's directory.}
        name: {type: string}
        path: {type: string, description: 'The path of the snapshot''s directory, for display.'}
        instant: {$ref: '#/components/schemas/Instant'}
        until: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}]}
        locked_until: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}], description: Until then no login can remove it.}
        made_by: {type: string}
    Snapshots:
      type: object
      required: [snapshots, now]
      properties:
        snapshots: {type: array, items: {$ref: '#/components/schemas/Snapshot'}}
        now: {$ref: '#/components/schemas/Instant'}
    Move:
      type: object
      required: [from, to]
      properties:
        from: {$ref: '#/components/schemas/Path'}
        to: {$ref: '#/components/schemas/Path', description: The whole new path.}
    Moved:
      type: object
      required: [moved, refused, notes]
      properties:
        moved: {type: integer}
        refused: {type: array, items: {$ref: '#/components/schemas/RefusedMove'}}
        notes: {type: array, items: {type: string}, description: Human-readable notes on expiry policies and share links that now apply to the moved files.}
    RefusedMove:
      type: object
      required: [path, error, code]
      properties:
        path: {$ref: '#/components/schemas/Path'}
        error: {type: string}
        code: {type: string, description: As in an Error.}
    ZipContents:
      type: object
      required: [files, directories, bytes]
      properties:
        files: {type: integer}
        directories: {type: integer}
        bytes: {type: integer}
    Match:
      type: object
      required: [name, path, directory, kind, size, modified_at, at, preview, died_at]
      properties:
        died_at: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}], description: 'When the name was deleted, in a search of deleted names.'}
        name: {type: string, description: 'The name, for display.'}
        path: {$ref: '#/components/schemas/Path'}
        directory: {$ref: '#/components/schemas/Path'}
        kind: {$ref: '#/components/schemas/Kind'}
        size: {type: [integer, 'null']}
        modified_at: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}]}
        at: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}]}
        preview: {type: [string, 'null'], enum: [image, video, audio, pdf, text, null]}
    Matches:
      type: object
      required: [entries, complete]
      properties:
        entries: {type: array, items: {$ref: '#/components/schemas/Match'}, description: Sorted by path.}
        complete: {type: boolean, description: 'False: there may be more.'}
    Policy:
      type: object
      required: [name, text, own]
      properties:
        name: {type: string}
        text: {type: string, description: 'The policy''s value, in the form used to set it with `name=text`.'}
        own: {type: boolean, description: 'True if the policy is set on this directory, not inherited.'}
    Policies:
      type: object
      required: [policies, warnings]
      properties:
        policies: {type: array, items: {$ref: '#/components/schemas/Policy'}}
        warnings: {type: array, items: {type: string}, description: 'Warnings about the change, one sentence each.'}
    QuotaUse:
      type: object
      required: [path, quota, bytes, entries]
      properties:
        path: {$ref: '#/components/schemas/Path'}
        quota: {$ref: '#/components/schemas/Quota'}
        bytes: {type: integer}
        entries: {type: integer}
    Quotas:
      type: object
      required: [quotas]
      properties:
        quotas: {type: array, items: {$ref: '#/components/schemas/QuotaUse'}}
    Timeline:
      type: object
      required: [now, oldest, changes, complete, snapshots]
      properties:
        now: {$ref: '#/components/schemas/Instant'}
        oldest: {$ref: '#/components/schemas/Instant', description: 'The start of the timeline: the directory''s creation time or the start of its retained history, whichever is later.'}
        changes: {type: array, items: {$ref: '#/components/schemas/Moment'}, description: 'Changes to the directory''s direct entries, oldest first.'}
        complete: {type: boolean, description: 'False: the directory has too many names, and `changes` covers only the first ones.'}
        snapshots: {type: array, items: {$ref: '#/components/schemas/Snapshot'}, description: 'Snapshots of this directory and its ancestors, oldest first. Some may be older than `oldest`.'}
    Moment:
      type: object
      required: [at, before, added, removed]
      properties:
        at: {$ref: '#/components/schemas/Instant', description: The last of these changes. A listing at this instant shows all of them.}
        before: {$ref: '#/components/schemas/Instant', description: A listing at this instant shows none of them.}
        added: {type: integer}
        removed: {type: integer}
    Version:
      type: object
      required: [kind, size, created_at, died_at, at, came, went, by]
      properties:
        kind: {$ref: '#/components/schemas/Kind'}
        size: {type: [integer, 'null']}
        created_at: {$ref: '#/components/schemas/Instant'}
        died_at: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}], description: Null for the present version.}
        at: {$ref: '#/components/schemas/Instant', description: Pass it as `at` to read or restore this version.}
        came: {type: string, enum: [created, replaced, moved, undeleted]}
        went: {type: [string, 'null'], enum: [deleted, replaced, moved, null]}
        by: {type: [string, 'null'], description: The login that deleted or replaced it.}
    Versions:
      type: object
      required: [versions, more, former_directory, preview]
      properties:
        preview: {type: [string, 'null'], enum: [image, video, audio, pdf, text, null], description: Guessed from the name.}
        versions: {type: array, items: {$ref: '#/components/schemas/Version'}, description: Newest first.}
        more: {type: boolean, description: True if older versions were omitted because of `limit`.}
        former_directory: {type: boolean, description: 'The directory was moved or deleted after `at`. These are the versions in that directory, so at
            other instants the path may lead to another file.'}
    Change:
      type: object
      required: [change, name, path, from, kind, size, by]
      properties:
        change: {type: string, enum: [added, removed, changed, moved]}
        name: {type: string, description: 'The path, for display.'}
        path: {$ref: '#/components/schemas/Path'}
        from: {type: [string, 'null'], description: 'The path before the move, for display.'}
        kind: {$ref: '#/components/schemas/Kind'}
        size: {type: [integer, 'null']}
        by: {type: [string, 'null']}
    Diff:
      type: object
      required: [from, to, changes, more]
      properties:
        from: {$ref: '#/components/schemas/Instant'}
        to: {$ref: '#/components/schemas/Instant'}
        changes: {type: array, items: {$ref: '#/components/schemas/Change'}}
        more: {type: boolean, description: There are more than `limit`.}
    Restored:
      type: object
      required: [path, files, directories, refused, existed, parents]
      properties:
        parents: {type: integer, description: The number of deleted directories above the path that were restored too.}
        existed: {type: boolean, description: 'The path was in use before, so deleting it would not undo the restore.'}
        path: {$ref: '#/components/schemas/Path'}
        files: {type: integer}
        directories: {type: integer}
        refused: {type: array, items: {type: string}, description: 'What could not be restored, and why. At most 20.'}
    Quota:
      type: object
      required: [bytes, files]
      properties:
        bytes: {type: [integer, 'null']}
        files: {type: [integer, 'null']}
    Usage:
      type: object
      required: [name, path, deleted, files, directories, entries, bytes, past_files, past_bytes, snapshot_bytes, past_estimated, next_freed_at, quota, limit_history_bytes, min_parity]
      properties:
        name: {type: string}
        path: {$ref: '#/components/schemas/Path'}
        files: {type: integer}
        directories: {type: integer}
        deleted: {type: boolean, description: 'The directory was deleted, so it has only history and cannot be opened here.'}
        entries: {type: integer, description: 'Files, links and directories: what a quota of files counts.'}
        bytes: {type: integer, description: Live data.}
        past_files: {type: integer}
        past_bytes: {type: integer, description: 'The space that history uses, including `snapshot_bytes`. A purge frees the rest.'}
        snapshot_bytes: {type: integer, description: The part that snapshots or object locks keep.}
        past_estimated: {type: boolean, description: 'The history is too large to read now, so its space is estimated.'}
        next_freed_at: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}], description: When the retention policy next frees history in this directory. Null for entries in `children`.}
        quota: {oneOf: [{$ref: '#/components/schemas/Quota'}, {type: 'null'}]}
        limit_history_bytes: {type: [integer, 'null'], description: 'When history exceeds this size, the oldest history that no snapshot keeps is removed permanently.'}
        min_parity: {type: [integer, 'null'], description: The fewest parity blocks that writers may choose.}
    Trash:
      type: object
      required: [entries, next]
      properties:
        entries:
          type: array
          items:
            type: object
            required: [name, path, directory, kind, size, died_at, at, by]
            properties:
              name: {type: string}
              path: {$ref: '#/components/schemas/Path'}
              directory: {$ref: '#/components/schemas/Path'}
              kind: {type: string, enum: [file, directory, symlink, special]}
              size: {type: [integer, 'null']}
              died_at: {$ref: '#/components/schemas/Instant'}
              at: {$ref: '#/components/schemas/Instant', description: The last instant at which the name existed.}
              by: {type: [string, 'null'], description: The user who deleted it.}
        next: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}], description: 'The `before` of the next page, if there may be one.'}
    Rollback:
      type: object
      required: [undo_at, changes, total, refused]
      properties:
        undo_at: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}], description: A rollback to this instant undoes this one. Null if the directory did not exist.}
        changes:
          type: array
          description: 'In a preview, up to 200 of the changes.'
          items:
            type: object
            required: [change, name, is_directory]
            properties:
              change: {type: string, enum: [restored, replaced, deleted]}
              name: {type: string, description: The path below the directory.}
              is_directory: {type: boolean}
        total: {type: integer, description: 'In a preview, the number of all changes.'}
        refused: {type: array, items: {type: string}}
    DirectorySpace:
      type: object
      required: [directory, children, more, current_to]
      properties:
        directory: {$ref: '#/components/schemas/Usage'}
        children: {type: array, items: {$ref: '#/components/schemas/Usage'}, description: The largest subdirectories first.}
        more: {type: integer, description: The number of subdirectories omitted.}
        current_to: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}], description: The totals include all changes up to this instant.}
    User:
      type: object
      required: [name, role, added_at, used_at, expires_at, uid, gid]
      properties:
        name: {type: string}
        role: {type: string}
        added_at: {$ref: '#/components/schemas/Instant'}
        used_at: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}]}
        expires_at: {oneOf: [{$ref: '#/components/schemas/Instant'}, {type: 'null'}]}
        uid: {type: [integer, 'null']}
        gid: {type: [integer, 'null']}
    NewLogin:
      type: object
      required: [name, login]
      properties:
        name: {type: string}
        login: {type: string, description: For the dashboard and `eggsctl login`.}
    UserGroup:
      type: object
      required: [name, members]
      properties:
        name: {type: string}
        members: {type: array, items: {type: string}}
    Grant:
      type: object
      required: [user, group, inode, path, role, ready, found]
      properties:
        user: {type: string}
        group: {type: [string, 'null'], description: Set if the grant belongs to a group.}
        inode: {type: string}
        path: {$ref: '#/components/schemas/Path'}
        role: {$ref: '#/components/schemas/GrantedRole'}
        ready: {type: boolean, description: True once the grant has been applied to the whole tree.}
        found: {$ref: '#/components/schemas/PathFound'}
    PathFound:
      type: [boolean, 'null']
      description: 'False: the directory was moved or deleted, and the path is its former one. Null: a shard did not answer, so the path is not checked.'
    ShareLink:
      type: object
      required: [id, path, user, at, made_at, expires_at]
      properties:
        id: {type: string}
        path: {$ref: '#/components/schemas/Path'}
        user: {type: [string, 'null'], description: 'Null: made by the local user, or with the cluster secret.'}
        at: {type: [string, 'null'], description: The point in time that the link shows. Null if it always shows the current state.}
        made_at: {$ref: '#/components/schemas/Instant'}
        expires_at: {$ref: '#/components/schemas/Instant'}
    AccessKey:
      type: object
      required: [id, user, root, found, uid, gid, read_only, added_at]
      properties:
        id: {type: string}
        user: {type: string}
        root: {$ref: '#/components/schemas/Path'}
        found: {$ref: '#/components/schemas/PathFound'}
        uid: {type: integer}
        gid: {type: integer}
        umask: {type: integer}
        read_only: {type: boolean}
        added_at: {$ref: '#/components/schemas/Instant'}
    Series: {type: array, items: {type: [number, 'null']}, description: 'Point i begins at `start` + i * `step_seconds`. Null: nothing was recorded.'}
    Activity:
      type: object
      required: [range, start, step_seconds, series, total]
      properties:
        range: {type: string, enum: [hour, month]}
        start: {$ref: '#/components/schemas/Instant'}
        step_seconds: {type: integer}
        series: {$ref: '#/components/schemas/ActivitySeries'}
        total: {$ref: '#/components/schemas/ActivityTotal'}
    ActivitySeries:
      type: object
      required: [read_bytes_per_second, written_bytes_per_second, operations_per_second, metadata_operations_per_second, block_operations_per_second, metadata_p99_ms, block_p99_ms, cache_hit_ratio, cache_bytes_per_second, peer_bytes_per_second, cloud_read_bytes_per_second, cloud_written_bytes_per_second, cloud_stored_bytes]
      properties:
        read_bytes_per_second: {$ref: '#/components/schemas/Series'}
        written_bytes_per_second: {$ref: '#/components/schemas/Series'}
        operations_per_second: {$ref: '#/components/schemas/Series'}
        metadata_operations_per_second: {$ref: '#/components/schemas/Series'}
        block_operations_per_second: {$ref: '#/components/schemas/Series'}
        metadata_p99_ms: {$ref: '#/components/schemas/Series'}
        block_p99_ms: {$ref: '#/components/schemas/Series'}
        cache_hit_ratio: {$ref: '#/components/schemas/Series'}
        cache_bytes_per_second: {$ref: '#/components/schemas/Series'}
        peer_bytes_per_second: {$ref: '#/components/schemas/Series'}
        cloud_read_bytes_per_second: {$ref: '#/components/schemas/Series'}
        cloud_written_bytes_per_second: {$ref: '#/components/schemas/Series'}
        cloud_stored_bytes: {$ref: '#/components/schemas/Series'}
    ActivityTotal:
      type: object
      required: [seconds, operations, read_bytes, written_bytes, cache_hit_ratio, metadata_p99_ms, block_p99_ms, cache_bytes, peer_bytes, cloud_read_bytes, cloud_written_bytes]
      properties:
        seconds: {type: integer, description: How much of the range was recorded.}
        operations: {type: integer}
        read_bytes: {type: integer}
        written_bytes: {type: integer}
        cache_hit_ratio: {type: [number, 'null']}
        metadata_p99_ms: {type: [number, 'null']}
        block_p99_ms: {type: [number, 'null']}
        cache_bytes: {type: integer}
        peer_bytes: {type: integer}
        cloud_read_bytes: {type: integer}
        cloud_written_bytes: {type: integer}
    Busiest:
      type: object
      required: [clients, users]
      properties:
        clients: {type: array, items: {$ref: '#/components/schemas/BusyClient'}}
        users: {type: array, items: {$ref: '#/components/schemas/BusyUser'}}
    BusyClient:
      type: object
      required: [host, name, is_mount, user, operations, read_bytes, written_bytes, cache_hit_ratio]
      properties:
        host: {type: string}
        name: {type: string}
        is_mount: {type: boolean}
        user: {type: [string, 'null']}
        operations: {type: integer}
        read_bytes: {type: integer}
        written_bytes: {type: integer}
        cache_hit_ratio: {type: [number, 'null']}
    BusyUser:
      type: object
      required: [user, operations, read_bytes, written_bytes, cache_hit_ratio]
      properties:
        user: {type: string}
        operations: {type: integer}
        read_bytes: {type: integer}
        written_bytes: {type: integer}
        cache_hit_ratio: {type: [number, 'null']}
    Growth:
      type: object
      required: [start, step_seconds, series, used_bytes, capacity_bytes, available_bytes, forecast]
      properties:
        start: {$ref: '#/components/schemas/Instant'}
        step_seconds: {type: integer}
        series: {$ref: '#/components/schemas/GrowthSeries'}
        used_bytes: {type: [integer, 'null']}
        capacity_bytes: {type: [integer, 'null']}
        available_bytes: {type: [integer, 'null']}
        forecast: {$ref: '#/components/schemas/Forecast'}
    GrowthSeries:
      type: object
      required: [used_bytes, capacity_bytes, cloud_stored_bytes]
      properties:
        used_bytes: {$ref: '#/components/schemas/Series'}
        capacity_bytes: {$ref: '#/components/schemas/Series'}
        cloud_stored_bytes: {$ref: '#/components/schemas/Series'}
    Forecast:
      type: object
      required: [outlook, bytes_per_day, full_in_days, based_on_days]
      properties:
        outlook: {type: string, enum: [too_early, steady, filling]}
        bytes_per_day: {type: [integer, 'null']}
        full_in_days: {type: [number, 'null']}
        based_on_days: {type: number}
    Events:
      type: object
      required: [events, next]
      properties:
        events: {type: array, items: {$ref: '#/components/schemas/Event'}}
        next: {type: [string, 'null']}
    Event:
      type: object
      required: [id, at, kind, severity, ended, host, disk, text]
      properties:
        id: {type: string}
        at: {$ref: '#/components/schemas/Instant'}
        kind: {type: string}
        severity: {type: string, enum: [info, warning, critical]}
        ended: {type: boolean, description: 'True if this event marks the end of the problem with this kind, host and disk.'}
        host: {type: [string, 'null']}
        disk: {type: [string, 'null']}
        text: {type: string}
    ProblemsSince:
      type: object
      required: [problems]
      properties:
        problems: {type: array, items: {$ref: '#/components/schemas/ProblemSince'}}
    ProblemSince:
      type: object
      required: [kind, host, disk, since]
      properties:
        kind: {type: string}
        host: {type: [string, 'null']}
        disk: {type: [string, 'null']}
        since: {$ref: '#/components/schemas/Instant'}
    AuditLog:
      type: object
      required: [entries, next]
      properties:
        entries: {type: array, items: {$ref: '#/components/schemas/AuditEntry'}}
        next: {type: [string, 'null']}
    AuditEntry:
      type: object
      required: [id, at, user, address, operation, object, reported]
      properties:
        id: {type: string}
        at: {$ref: '#/components/schemas/Instant'}
        user: {type: string}
        address: {type: [string, 'null']}
        operation: {type: string}
        object: {type: string}
        reported: {type: boolean, description: True if `operation` and `object` were reported by the client.}
    Summary:
      type: object
      required: [version, cluster_id, created_at_ns, created_at_ms, uptime_ms, replicas, health, can_lose, access, registry, hosts, shard_counts, block_service_counts,
        total, can_store, classes, failure_domains, crossdir]
      properties:
        version: {type: string}
        cluster_id: {type: string}
        created_at_ns: {type: integer}
        created_at_ms: {type: integer}
        uptime_ms: {type: integer}
        replicas: {type: integer}
        health: {$ref: '#/components/schemas/Health'}
        can_lose: {oneOf: [{$ref: '#/components/schemas/CanLose'}, {type: 'null'}]}
        access: {$ref: '#/components/schemas/Access'}
        registry: {$ref: '#/components/schemas/Leader'}
        hosts: {type: array, items: {$ref: '#/components/schemas/Host'}}
        shard_counts: {$ref: '#/components/schemas/ShardCounts'}
        block_service_counts: {$ref: '#/components/schemas/BlockServiceCounts'}
        total: {$ref: '#/components/schemas/Space'}
        can_store: {oneOf: [{$ref: '#/components/schemas/CanStore'}, {type: 'null'}], description: Null if large files go to a bucket.}
        classes: {type: array, items: {$ref: '#/components/schemas/Class'}}
        failure_domains: {type: array, items: {$ref: '#/components/schemas/FailureDomain'}}
        crossdir: {$ref: '#/components/schemas/Crossdir'}
    Health:
      type: object
      required: [state, level, reasons]
      properties:
        state: {type: string}
        level: {type: integer}
        reasons: {type: array, items: {$ref: '#/components/schemas/Reason'}}
    Reason:
      type: object
      required: [kind, state, text, lost]
      properties:
        kind: {type: string}
        state: {type: string}
        text: {type: string}
        lost: {type: boolean}
    Access:
      type: object
      required: [closed, users, invitations, plain_connections]
      properties:
        closed: {type: [boolean, 'null']}
        users: {type: integer}
        invitations: {type: integer}
        plain_connections: {type: integer}
    Leader:
      type: object
      required: [here, leader, trouble]
      properties:
        here: {type: boolean}
        leader: {type: string}
        trouble: {type: string}
    Host:
      type: object
      required: [name, host, alive, stores, stores_alive, replicas, leaders, draining, drain, to_move, stuck, clock_offset_ns, clock_offset_ms]
      properties:
        name: {type: string}
        host: {type: string}
        alive: {type: boolean}
        stores: {type: integer}
        stores_alive: {type: integer}
        replicas: {type: integer}
        leaders: {type: integer}
        draining: {type: boolean}
        drain: {type: string}
        to_move: {type: integer}
        stuck: {type: integer}
        clock_offset_ns: {type: integer}
        clock_offset_ms: {type: integer}
    ShardCounts:
      type: object
      required: [alive, degraded, stale, missing]
      properties:
        alive: {type: integer}
        degraded: {type: integer}
        stale: {type: integer}
        missing: {type: integer}
    BlockServiceCounts:
      type: object
      required: [total, ok, failing, restricted, stale, lost]
      properties:
        total: {type: integer}
        ok: {type: integer}
        failing: {type: integer}
        restricted: {type: integer}
        stale: {type: integer}
        lost: {type: integer}
    Space:
      type: object
      required: [block_services, alive, writable, capacity_bytes, available_bytes, used_bytes, blocks]
      properties:
        block_services: {type: integer}
        alive: {type: integer}
        writable: {type: integer}
        capacity_bytes: {type: integer}
        available_bytes: {type: integer}
        used_bytes: {type: integer}
        blocks: {type: integer}
    Class:
      type: object
      required: [storage_class, name, block_services, alive, writable, capacity_bytes, available_bytes, used_bytes, blocks]
      properties:
        storage_class: {type: integer}
        name: {type: string}
        block_services: {type: integer}
        alive: {type: integer}
        writable: {type: integer}
        capacity_bytes: {type: integer}
        available_bytes: {type: integer}
        used_bytes: {type: integer}
        blocks: {type: integer}
    FailureDomain:
      type: object
      required: [name, block_services, alive, writable, capacity_bytes, available_bytes, used_bytes, blocks]
      properties:
        name: {type: string}
        block_services: {type: integer}
        alive: {type: integer}
        writable: {type: integer}
        capacity_bytes: {type: integer}
        available_bytes: {type: integer}
        used_bytes: {type: integer}
        blocks: {type: integer}
    Crossdir:
      type: object
      required: [address, alive, transactions, slow_transactions]
      properties:
        address: {type: string}
        alive: {type: boolean}
        transactions: {type: integer}
        slow_transactions: {type: array, items: {$ref: '#/components/schemas/Transaction'}}
    Transaction:
      type: object
      required: [transaction, kind, started_at_ns, started_at_ms, age_ms, step]
      properties:
        transaction: {type: string}
        kind: {type: string}
        started_at_ns: {type: integer}
        started_at_ms: {type: integer}
        age_ms: {type: integer}
        step: {type: string}
    Maintenance:
      type: object
      required: [host, address, alive, last_seen_ns, last_seen_ms, last_seen, last_seen_ms_ago, janitors, tasks, jobs, under_spread, collection]
      properties:
        host: {type: string}
        address: {type: string}
        alive: {type: boolean}
        last_seen_ns: {type: integer}
        last_seen_ms: {type: integer}
        last_seen: {type: [string, 'null']}
        last_seen_ms_ago: {type: [integer, 'null']}
        janitors: {type: array, items: {$ref: '#/components/schemas/Janitor'}}
        tasks: {type: array, items: {$ref: '#/components/schemas/Task'}}
        jobs: {type: array, items: {$ref: '#/components/schemas/Job'}}
        under_spread: {oneOf: [{$ref: '#/components/schemas/UnderSpread'}, {type: 'null'}]}
        collection: {oneOf: [{$ref: '#/components/schemas/Collection'}, {type: 'null'}]}
    Janitor:
      type: object
      required: [host, address, shares, stuck, bytes_moved]
      properties:
        host: {type: string}
        address: {type: string}
        shares: {type: boolean}
        stuck: {type: boolean}
        bytes_moved: {type: integer}
    Task:
      type: object
      required: [kind, about, block_service, inode, path, name, state, started_at_ns, started_at_ms, started_at, started_ms_ago, spans_done, spans_total,
        bytes_done, bytes_total, bytes_per_second, seconds_left, spans_lost, least_redundancy]
      properties:
        kind: {type: string}
        about: {type: string}
        block_service: {type: [string, 'null']}
        inode: {type: [string, 'null']}
        path: {type: [string, 'null']}
        name: {type: string}
        state: {type: string}
        started_at_ns: {type: integer}
        started_at_ms: {type: integer}
        started_at: {type: [string, 'null']}
        started_ms_ago: {type: [integer, 'null']}
        spans_done: {type: integer}
        spans_total: {type: integer}
        bytes_done: {type: integer}
        bytes_total: {type: integer}
        bytes_per_second: {type: integer}
        seconds_left: {type: [integer, 'null']}
        spans_lost: {type: integer}
        least_redundancy: {type: [integer, 'null']}
    Job:
      type: object
      required: [id, kind, directory, inode, path, asked_at_ns, asked_at_ms, asked_at, files_done, files_failed, bytes_done, done]
      properties:
        id: {type: integer}
        kind: {type: string}
        directory: {type: string}
        inode: {type: string}
        path: {type: string}
        asked_at_ns: {type: integer}
        asked_at_ms: {type: integer}
        asked_at: {type: [string, 'null']}
        files_done: {type: integer}
        files_failed: {type: integer}
        files_spared:
          type: object
          properties:
            hard_link: {type: integer}
            borrower: {type: integer}
            snapshot: {type: integer}
            locked_snapshot: {type: integer}
            old_name: {type: integer}
        bytes_done: {type: integer}
        done: {type: boolean}
    UnderSpread:
      type: object
      required: [spans, of, crowded, exposed]
      properties:
        spans: {type: integer}
        of: {type: integer}
        crowded: {type: [integer, 'null']}
        exposed: {type: [integer, 'null']}
    Collection:
      type: object
      required: [paused, state, freed_names, freed_bytes, due_names, due_bytes, pinned_names, pinned_bytes, seconds_left, seconds_late, falls_behind, old_policies,
        old_policies_total]
      properties:
        paused: {type: boolean}
        state: {type: string}
        freed_names: {type: integer}
        freed_bytes: {type: integer}
        due_names: {type: integer}
        due_bytes: {type: integer}
        pinned_names: {type: integer}
        pinned_bytes: {type: integer}
        seconds_left: {type: [integer, 'null']}
        seconds_late: {type: integer}
        falls_behind: {type: boolean}
        old_policies: {type: array, items: {type: string}}
        old_policies_total: {type: integer}
    Group:
      type: object
      required: [shard, state, address, leader, preferred, replicas, coming, last_seen_ms_ago, term, applied_index, log_bytes, weight]
      properties:
        shard: {type: integer}
        state: {type: string, enum: [alive, degraded, stale, missing]}
        address: {type: string}
        leader: {type: [string, 'null']}
        preferred: {type: [string, 'null']}
        replicas: {type: array, items: {$ref: '#/components/schemas/Member'}}
        coming: {type: array, items: {type: string}}
        last_seen_ms_ago: {type: [integer, 'null']}
        term: {type: integer}
        applied_index: {type: integer}
        log_bytes: {type: integer}
        weight: {type: integer}
    Member:
      type: object
      required: [store, role, alive]
      properties:
        store: {type: string}
        role: {type: string}
        alive: {type: boolean}
        leaving: {type: boolean}
        lag: {type: integer}
        snapshot: {type: [integer, 'null']}
    Store:
      type: object
      required: [id, store, kind, host, address, alive, draining, last_seen_ns, last_seen_ms, last_seen, last_seen_ms_ago, registered_at_ns, registered_at_ms,
        registered_at, clock_offset_ns, clock_offset_ms, problem, replicas, leaders]
      properties:
        id: {type: string}
        store: {type: string}
        kind: {type: string}
        host: {type: string}
        address: {type: string}
        alive: {type: boolean}
        draining: {type: boolean}
        last_seen_ns: {type: integer}
        last_seen_ms: {type: integer}
        last_seen: {type: [string, 'null']}
        last_seen_ms_ago: {type: [integer, 'null']}
        registered_at_ns: {type: integer}
        registered_at_ms: {type: integer}
        registered_at: {type: [string, 'null']}
        clock_offset_ns: {type: integer}
        clock_offset_ms: {type: integer}
        problem: {type: string}
        replicas: {type: integer}
        leaders: {type: integer}
    Disk:
      type: object
      required: [id, block_service, state, storage_class, class, class_name, failure_domain, host, address, path, flags, capacity_bytes, available_bytes,
        used_bytes, blocks, last_seen_ns, last_seen_ms, last_seen, last_seen_ms_ago, registered_at_ns, registered_at_ms, registered_at, io_errors, reported_blocks,
        read_only, dead_bytes, problem, repair, repair_in_seconds]
      properties:
        id: {type: string}
        block_service: {type: string}
        state: {type: string, enum: [ok, restricted, failing, stale, lost]}
        storage_class: {type: integer}
        class: {type: string}
        class_name: {type: string}
        failure_domain: {type: string}
        host: {type: string}
        address: {type: string}
        path: {type: string}
        flags: {type: array, items: {type: string}}
        capacity_bytes: {type: integer}
        available_bytes: {type: integer}
        used_bytes: {type: integer}
        blocks: {type: integer}
        blocks_max: {type: [integer, 'null']}
        last_seen_ns: {type: integer}
        last_seen_ms: {type: integer}
        last_seen: {type: [string, 'null']}
        last_seen_ms_ago: {type: [integer, 'null']}
        registered_at_ns: {type: integer}
        registered_at_ms: {type: integer}
        registered_at: {type: [string, 'null']}
        io_errors: {type: integer}
        reported_blocks: {type: integer}
        read_only: {type: boolean}
        dead_bytes: {type: integer}
        problem: {type: string}
        write_error: {type: [string, 'null']}
        scrub: {type: [string, 'null']}
        repair: {type: [string, 'null']}
        repair_in_seconds: {type: [integer, 'null']}
        emptying: {type: [string, 'null']}
        progress: {type: [string, 'null']}
    Mount:
      type: object
      required: [host, mountpoint, source, read_only, alive, last_seen_ms_ago, process, version, waiting, errors, last_error]
      properties:
        host: {type: string}
        mountpoint: {type: string}
        source: {type: string}
        read_only: {type: boolean}
        alive: {type: boolean}
        last_seen_ms_ago: {type: [integer, 'null']}
        process: {type: integer}
        version: {type: string}
        waiting: {type: integer}
        errors: {type: integer}
        last_error: {type: string}
    Cluster:
      type: object
      required: [version, cluster_id, created_at_ns, created_at_ms, uptime_ms, replicas, health, can_lose, access, registry, hosts, shard_counts, block_service_counts,
        total, can_store, classes, failure_domains, crossdir, shards, groups, stores, block_services, janitor, mounts]
      properties:
        version: {type: string}
        cluster_id: {type: string}
        created_at_ns: {type: integer}
        created_at_ms: {type: integer}
        uptime_ms: {type: integer}
        replicas: {type: integer}
        health: {$ref: '#/components/schemas/Health'}
        can_lose: {oneOf: [{$ref: '#/components/schemas/CanLose'}, {type: 'null'}]}
        access: {$ref: '#/components/schemas/Access'}
        registry: {$ref: '#/components/schemas/Leader'}
        hosts: {type: array, items: {$ref: '#/components/schemas/Host'}}
        shard_counts: {$ref: '#/components/schemas/ShardCounts'}
        block_service_counts: {$ref: '#/components/schemas/BlockServiceCounts'}
        total: {$ref: '#/components/schemas/Space'}
        can_store: {oneOf: [{$ref: '#/components/schemas/CanStore'}, {type: 'null'}], description: Null if large files go to a bucket.}
        classes: {type: array, items: {$ref: '#/components/schemas/Class'}}
        failure_domains: {type: array, items: {$ref: '#/components/schemas/FailureDomain'}}
        crossdir: {$ref: '#/components/schemas/Crossdir'}
        shards: {type: array, items: {$ref: '#/components/schemas/Group'}}
        groups: {type: array, items: {$ref: '#/components/schemas/Group'}}
        stores: {type: array, items: {$ref: '#/components/schemas/Store'}}
        block_services: {type: array, items: {$ref: '#/components/schemas/Disk'}}
        janitor: {$ref: '#/components/schemas/Maintenance'}
        mounts: {type: array, items: {$ref: '#/components/schemas/Mount'}}
    Peer:
      type: object
      required: [id, host, capacity_bytes, used_bytes]
      properties:
        id: {type: string}
        host: {type: string}
        capacity_bytes: {type: integer}
        used_bytes: {type: integer}
