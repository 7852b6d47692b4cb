# Writes each Java block of the guide to dir/ExampleN.java, as the body of a main method. Blocks after the first may use `client`.
/^```java$/ { count++; imports = ""; body = ""; inside = 1; next }
inside && /^```$/ {
    inside = 0
    file = dir "/Example" count ".java"
    print imports "import java.nio.file.*;\nimport java.time.*;\nimport java.util.*;\nimport meridian.client.*;" > file
    print "public class Example" count " {\npublic static void main(String[] args) throws Exception {" > file
    print (body ~ /Client client =/ ? "{" : "try (Client client = Client.connect()) {") "\n" body "}}}" > file
    close(file)
}
inside && /^import / { imports = imports $0 "\n"; next }
inside { body = body $0 "\n" }
