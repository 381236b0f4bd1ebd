// Lets modules import style sheets, which esbuild gathers into app.css.
declare module "*.css";
