// Runs the test provider until Ctrl-C, for trying single sign-on by hand: `node e2e/run-provider.js [PORT]`.

import { SERVICE_ID, TestProvider } from './provider.ts';

const provider = await TestProvider.start(Number(process.argv[2] ?? 7700));
provider.users.set('ada@example.com', { groups: ['Platform Admins', '/payments'] });
provider.users.set('bob@example.com', { groups: [] });

console.log(`Add this to node.toml, and set auth.required = true:\n\n${provider.nodeSettings}`);
for (const [email, { groups }] of provider.users)
  console.log(`${email} has the groups ${JSON.stringify(groups)}`);
console.log(`\nA token for service:${SERVICE_ID}, valid for 5 minutes:\n${await provider.serviceToken()}`);
